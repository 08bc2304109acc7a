package member

import (
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// LostUpTo returns a bound on the numbers of the events that the group has lost until now, or 0 if
// the service has no topics. It does not take mu.
func (m *State) LostUpTo() uint64 {
	if !m.Executor.App().Catalog().HasTopics() {
		return 0
	}
	return m.Executor.LostUpTo(m.Wall())
}

// recordDiscarded logs, before a new primary serves, that its state may differ from what
// subscribers have received (the unique positions rule). It unlocks mu meanwhile.
func (pr *Primary) recordDiscarded() error {
	m := pr.m
	d := &pb.Discarded{LostUpTo: pr.lostUpTo}
	isPromoted := m.Quarantine.Reason() != "" && !m.Quarantined()
	if isPromoted && m.HasReadOnly {
		d.PromotedEpoch = uint64(pr.Epoch)
	}
	if isPromoted || pr.Forced || pr.mayLackWrites {
		d.LostUpTo = max(d.LostUpTo, m.LostUpTo())
	}

	m.mu.Unlock()
	err := m.Executor.MergeDiscarded(pr.Ctx, d)
	m.mu.Lock()
	if pr.isOver() {
		return ErrNotPrimary
	}
	return err
}

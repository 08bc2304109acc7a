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

// announceLoss adds the bound on lost numbers to the start of a new epoch. recorded is the bound in
// the group's record.
//
// The primary logs the bound only after it has executed its log. If it failed meanwhile, a backup
// that has accepted the epoch would see an ordinary failover, and would use the lost numbers again.
func (pr *Primary) announceLoss(recorded uint64) {
	m := pr.m
	m.announcedLoss = max(m.announcedLoss, recorded)
	if pr.mayLackWrites {
		m.announcedLoss = max(m.announcedLoss, m.LostUpTo())
	}
	pr.start.LostUpTo = m.announcedLoss
}

// recordDiscarded logs, before a new primary serves, that its state may differ from what
// subscribers have received (the unique positions rule). It unlocks mu meanwhile.
func (pr *Primary) recordDiscarded() error {
	m := pr.m
	d := &pb.Discarded{LostUpTo: m.announcedLoss}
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

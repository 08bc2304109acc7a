package member

import (
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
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
	if isPromoted {
		d.PromotedEpoch = uint64(pr.Epoch)
	}
	if isPromoted || pr.Forced || pr.mayLackWrites {
		d.LostUpTo = max(d.LostUpTo, m.LostUpTo())
	}
	if isPromoted && m.Executor.App().Catalog().HasTopics() {
		pr.renumberEvents(d.LostUpTo)
	}

	m.mu.Unlock()
	err := m.Executor.MergeDiscarded(pr.Ctx, d)
	m.mu.Lock()
	if pr.isOver() {
		return ErrNotPrimary
	}
	return err
}

// renumberEvents invalidates the positions of the events that this promoted replica has appended
// since it last agreed with the primary. Subscribers may know other events under those numbers. The
// change is not logged, because every other replica takes this state. It unlocks mu meanwhile.
func (pr *Primary) renumberEvents(lostUpTo uint64) {
	m := pr.m
	agreed := pr.comparedUpTo
	if mismatch := m.Quarantine.Evidence().State; mismatch != nil {
		agreed = max(mismatch.First, 1) - 1
	}

	// If the promotion fails from here on, this replica needs the state of the next primary.
	m.requirePromotedState(m.Executor.Executed())

	m.mu.Unlock()
	defer m.mu.Lock()
	if skipped := m.Executor.RenumberEvents(agreed, lostUpTo); skipped > 0 {
		m.Log.Error("cannot renumber the events of keys with unfinished calls; reset their subscribers",
			"keys", skipped)
	}
}

// requirePromotedState quarantines the replica until it has the primary's state as of entry k or
// later. The log does not lead to the state of a promoted replica, so a failover would silently
// return to the discarded one.
func (m *State) requirePromotedState(k orderstate.OrderNum) {
	if m.NoSnapshot || m.ctx.Err() != nil { // a checkpoint without a snapshot would not transfer that state
		return
	}

	d := &verify.Mismatch{First: k, Last: k, Method: "promote", Significant: true, Replayed: true,
		Detail: "this replica lacks the state that an operator has promoted"}
	m.Quarantine.Use(func(q *verify.Quarantine) { q.Add(verify.Verdict{Mismatch: d, UpTo: k, Replace: true}) })
	m.quarantineChanged()
}

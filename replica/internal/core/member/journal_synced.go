package member

import "github.com/understudy-rpc/understudy/orderstate"

// The synced point is the last stable entry that every in-sync journal has synced. No power failure
// can take it from the group, so a log that lacks it was rolled back (the rollback proof rule).
//
// With journal.Sync it is the stable point. With journal.Async it is earlier: the backups report
// what they have synced, and the primary sends the minimum with its heartbeats. If a journal
// proved the stable point instead, a replica with a fast disk could leave the group just before a
// power failure, and stop the group on its return for a loss that Async permits.

// syncsLate reports whether some replicas of the group may acknowledge entries without a sync.
func (m *State) syncsLate() bool { return !m.view.Group.HasSyncedJournals() }

// syncedPoint returns the synced point, as far as this replica knows it.
func (m *State) syncedPoint() orderstate.OrderNum {
	if !m.syncsLate() {
		return m.role.stable()
	}
	return min(m.role.stable(), m.synced)
}

// learnSynced records that every in-sync journal has synced the entries up to k.
func (m *State) learnSynced(k orderstate.OrderNum) {
	if k > m.synced {
		m.synced = k
		signal(m.signals.journal)
	}
}

// updateSynced advances the synced point from the primary's journal and its members' reports. That
// is the last stable entry that all of them have synced to disk.
func (pr *Primary) updateSynced() {
	if !pr.m.syncsLate() || !pr.m.Journal.Enabled() {
		return
	}

	synced := min(pr.state.Stable(), pr.m.Journal.PollSynced())
	for _, p := range pr.peers() {
		if p.IsMember() {
			synced = min(synced, p.Report().Synced)
		}
	}
	pr.m.learnSynced(synced)
}

package member

import (
	"context"

	"github.com/understudy-rpc/understudy/orderstate"
)

// A checkpoint needs entries that the peers have confirmed. Replicas that stop together therefore
// answer each other until the log has ended (the final checkpoint rule).

// finalEntry returns the last entry of a primary that orders nothing more unless another replica
// starts, and otherwise 0.
func (m *State) finalEntry() orderstate.OrderNum {
	pr := m.primary()
	if pr == nil || !pr.served {
		return 0
	}

	hasResigned := m.stopping && !pr.serving
	admitsCalls := !hasResigned && !pr.Backups.belowFloor()
	expectsResults := m.Executor.HasOpenTurns() && !pr.Handover.paused
	if admitsCalls || expectsResults {
		return 0
	}
	return pr.state.Last()
}

// MayStabilize reports whether the group can make a new entry stable, as far as this replica knows.
// Otherwise a call that waits for replication or for a side effect's result may wait forever.
func (m *State) MayStabilize() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if pr := m.primary(); pr != nil {
		return pr.Backups.tracker.MayStabilize()
	}
	return m.upstream.isConnected()
}

// MayFinishCalls reports whether the calls that this replica has forwarded can still get a reply,
// as far as it knows.
func (m *State) MayFinishCalls() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	pr := m.primary()
	if pr == nil {
		return m.upstream.isConnected()
	}

	hasWork := m.Executor.HasOpenTurns() || !pr.Backups.belowFloor()
	return hasWork && pr.Backups.tracker.MayStabilize()
}

// AwaitStoppingBackups waits until no stopping backup is connected to this replica, or ctx ends.
// Those backups need its stable point and its digests for their checkpoints.
func (m *State) AwaitStoppingBackups(ctx context.Context) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for ctx.Err() == nil && m.ctx.Err() == nil {
		pr := m.primary()
		if pr == nil || !pr.Backups.tracker.HasStoppingBackup(m.runTime()) {
			return
		}
		_ = m.awaitChange(ctx, PollInterval/10) // the loop checks ctx
	}
}

// IsTakingOver reports whether this replica was elected, or has received a handover, and does not
// serve yet.
func (m *State) IsTakingOver() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if pr := m.primary(); pr != nil {
		return !pr.served && !pr.withheld
	}
	return m.takeover() != nil
}

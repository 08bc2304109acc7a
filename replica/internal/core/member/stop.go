package member

import (
	"context"

	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// A checkpoint needs entries that the peers have confirmed. Replicas that stop together therefore
// answer each other until the log has ended (the final checkpoint rule).

// endLog is called when the backup leaver announces its graceful stop. That backup wants its final
// checkpoint to cover the whole log, so that its next release has nothing to replay.
//
// If the log can grow no further, endLog returns the last entry, and promises that this primary
// orders nothing more until another replica starts. It returns 0 if it cannot promise that yet, or
// if leaver is nil because the primary does not know the backup.
func (m *State) endLog(leaver *membership.Peer) orderstate.OrderNum {
	pr := m.primary()
	if pr == nil || !pr.served || leaver == nil {
		return 0
	}

	// New calls make the log grow, unless this primary is stopping too, or the group is below its
	// floor.
	hasResigned := m.stopping && !pr.serving
	admitsCalls := !hasResigned && !pr.Backups.belowFloor()

	// So do the results of unfinished turns' side effects, unless the primary already holds those
	// back. The backup waits only for the Step timeout, so with tables, give up on the turns after
	// half of it. A checkpoint can hold them, and the next start repeats their side effects.
	mayLeaveTurns := m.Executor.HasTables() && leaver.LeavingFor(m.runTime()) > m.Timeouts().Step()/2
	expectsResults := m.Executor.HasUnfinishedWork() && !pr.isHoldingResults() && !mayLeaveTurns
	if admitsCalls || expectsResults {
		return 0
	}

	leaver.RecordFinalEntry()
	return pr.state.Last()
}

// hasLogEnded reports whether the promise of endLog holds. No replica could confirm another entry,
// so it would keep this primary from its own final checkpoint.
func (pr *Primary) hasLogEnded() bool { return pr.Backups.tracker.HasLogEnded(pr.m.floor()) }

// isHoldingResults reports whether side effects neither start nor have their results ordered.
func (pr *Primary) isHoldingResults() bool { return pr.Handover.paused || pr.hasLogEnded() }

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

	// Below the floor the primary starts no calls, so only those that have begun can finish.
	hasWork := m.Executor.HasUnfinishedWork() || !pr.Backups.belowFloor()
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
		// A primary that only its quarantine keeps from serving (withheld) has finished its
		// takeover.
		return !pr.served && !pr.withheld
	}
	return m.takeover() != nil
}

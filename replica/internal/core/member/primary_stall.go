package member

import (
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/membership"
)

// StepDownIfStalled ends the incarnation and returns true if execution has stalled while a backup
// is ahead, which means that a handler hangs only here. It does so only when the backups have
// every acknowledged write, so no data is lost.
//
// The primary calls it periodically. pr.stalledSince is when execution stopped at entry
// pr.stalledAt, and pr.paused is whether Snapshot or Restore was running at the previous call.
func (pr *Primary) StepDownIfStalled() bool {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()

	// Restart the timer unless only this replica is stuck: a handler that hangs everywhere would
	// hang at a successor too. Also restart it after Snapshot or Restore, whose time would
	// otherwise count against the shorter limit.
	ahead := pr.Backups.tracker.HasBackupAhead(pr.m.Executor.Executed())
	now := pr.m.runTime()
	paused := pr.m.isPaused()
	hasResumed := pr.paused && !paused
	if !ahead || pr.m.Executor.Executed() != pr.stalledAt || hasResumed {
		pr.stalledAt = pr.m.Executor.Executed()
		pr.stalledSince = now
	}

	// Snapshot and Restore block execution for a good reason, so they get more time.
	limit := pr.m.Timeouts().Stall()
	pr.paused = paused
	if paused {
		limit = max(limit, membership.BlockingPauseTimeout)
	}
	pr.isStalled = now-pr.stalledSince > limit && !pr.mayHoldOnlyCopy()
	if !pr.isStalled {
		return false
	}

	// If the store is down, no backup can be elected, and stepping down would block all keys. If
	// only this primary has lost the store, the backups replace it; see shouldYield.
	if pr.m.contact.ReadsFail() && pr.mayYield() {
		return false
	}

	pr.m.end(membership.ErrExecutionStalled)
	return true
}

// mayHoldOnlyCopy reports whether an acknowledged write could be lost with this replica's state.
func (pr *Primary) mayHoldOnlyCopy() bool {
	// At Stable, a write of this epoch is acknowledged only once a successor would find it. That
	// leaves the inherited entries, which may come from clients of an epoch with a lower level.
	// Waiting for the whole log would never end under load.
	if pr.start.GetLevel() == pb.Level_LEVEL_STABLE {
		return pr.state.Stable() < pr.state.First()-1
	}
	return pr.state.Stable() < pr.state.Last()
}

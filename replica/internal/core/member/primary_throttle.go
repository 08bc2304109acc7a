package member

import (
	"context"
	"math"
)

// awaitThrottle delays a new request while a joiner or the last backup needs time to catch up.
func (r *Request) awaitThrottle(ctx context.Context, pr *Primary) error {
	// A retry of an admitted request adds nothing to the log, so a delay would not help the peer.
	// The wait also ends with the primary role (isOver), and the client then retries elsewhere.
	admissible := func() bool { return pr.isOver() || !pr.isThrottled() || pr.hasAdmitted(r) }
	if admissible() && !pr.isOver() {
		return nil
	}

	r.throttled = true
	if pr.m.awaitDisk(ctx, admissible) != nil || pr.isOver() {
		return WaitError(ctx)
	}
	return nil
}

// updateCredit limits new calls to the pace of the slowest backup, or lifts that limit.
func (m *State) updateCredit() {
	calls := math.MaxInt
	limited := false
	if pr := m.primary(); pr != nil {
		calls, limited = pr.Backups.tracker.Credit(m.Executor.Executed(), m.runTime())
	}

	// Skip the update if there is no limit and the executor already knows that.
	if limited || !m.creditUnlimited {
		m.Executor.SetCredit(calls)
	}
	m.creditUnlimited = !limited
}

// isThrottled reports whether new work must wait for a peer to catch up.
func (pr *Primary) isThrottled() bool {
	t := pr.Backups.tracker
	return t.ThrottledBy() != nil && t.MustDelay(pr.Backups.input())
}

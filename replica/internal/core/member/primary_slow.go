package member

import (
	"math"
	"time"
)

// slowness is a primary's state for the slow primary rule.
type slowness struct {
	blamed      chan struct{} // capacity 1; see Blamed
	lastCallAt  time.Duration // on Config.Clock; 0 before the first call
	isResigning bool          // see BeginSlowHandover
	predecessor string        // likewise
}

// needsRaces reports whether the backups should compare this primary with each other.
func (pr *Primary) needsRaces() bool {
	idle := time.Duration(math.MaxInt64)
	if at := pr.slow.lastCallAt; at != 0 {
		idle = pr.m.Clock() - at
	}
	return pr.Backups.tracker.NeedsRaces(idle)
}

// Blamed returns a channel that is signalled while ShouldResignAsSlow may be true.
func (pr *Primary) Blamed() <-chan struct{} { return pr.slow.blamed }

// ShouldResignAsSlow calls membership.Tracker.ShouldReplaceSlowPrimary. It acquires mu.
func (pr *Primary) ShouldResignAsSlow() bool {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	return !pr.isOver() && pr.Backups.tracker.ShouldReplaceSlowPrimary(pr.m.floor())
}

// BeginSlowHandover makes the pings of a handover name this primary's slowness as its reason, until
// EndSlowHandover. See membership.Handover for slowPredecessor.
func (pr *Primary) BeginSlowHandover(slowPredecessor string) {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	pr.slow.isResigning = true
	pr.slow.predecessor = slowPredecessor
}

// EndSlowHandover undoes BeginSlowHandover.
func (pr *Primary) EndSlowHandover() {
	pr.m.mu.Lock()
	defer pr.m.mu.Unlock()
	pr.slow.isResigning = false
	pr.slow.predecessor = ""
}

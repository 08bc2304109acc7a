package clock

import (
	"slices"
	"time"
)

const (
	// Tolerance is how far a wall clock may be from the group's time and still count as correct.
	Tolerance = 5 * time.Second
	// StepDelay is how long a majority of the wall clocks must contradict the group's time before
	// the group follows them. It is long because a step forward cannot be undone.
	StepDelay = 5 * time.Minute
)

// Group is one replica's estimate of its group's time. It follows the replica's wall clock while
// that is within Tolerance, and otherwise advances with the elapsed time. Small steps forward add
// up, so that it does not follow a clock that runs fast. Only Set moves it further. It is not safe
// for concurrent use.
type Group struct {
	wall    func() time.Time
	elapsed Clock

	origin Reading
	readAt time.Duration // the elapsed time at the last call of Now or Set
	gained time.Duration // how much of Tolerance the steps forward have used

	dispute time.Duration // the last result of Vote, if it exceeded Tolerance
	since   time.Duration // the elapsed time when the dispute began
}

// A Reading is what some clock showed, extrapolated to the time when this process's elapsed clock
// read zero. The zero value means that there is none.
type Reading struct{ at time.Time }

// NewGroup returns an estimate that starts with the first call of Now or Set.
func NewGroup(wall func() time.Time, elapsed Clock) *Group {
	return &Group{wall: wall, elapsed: elapsed}
}

// Reading records that a clock shows t now.
func (g *Group) Reading(t time.Time) Reading { return Reading{t.Round(0).Add(-g.elapsed())} }

// Offset returns how far the clock of r is ahead of the group's time.
func (g *Group) Offset(r Reading) time.Duration { return r.at.Sub(g.origin.at) }

// Set makes t the group's time.
func (g *Group) Set(t time.Time) {
	g.origin = g.Reading(t)
	g.readAt = g.elapsed()
	g.gained = 0
	g.dispute = 0
}

// Now returns the group's time, and how far the wall clock is ahead of it. skew is 0 if the wall
// clock is within Tolerance.
func (g *Group) Now() (now time.Time, skew time.Duration) {
	wall := g.wall().Round(0)
	elapsed := g.elapsed()
	if g.origin == (Reading{}) {
		g.Set(wall)
	}

	// Extrapolate the group's time with the elapsed clock. drift is how wrong that clock may have
	// gone since the last reading; an eighth covers the protocol's bound of 10%.
	drift := (elapsed - g.readAt) / 8
	now = g.origin.at.Add(elapsed)
	g.readAt = elapsed
	skew = wall.Sub(now)

	// Ignore a wall clock that is too far off. g.gained is the sum of its recent steps forward,
	// which count against Tolerance, or a fast clock could pull the group along in small steps.
	if skew < -Tolerance-drift || skew > Tolerance+drift-g.gained {
		g.gained = max(g.gained-drift, 0)
		return now, skew
	}

	// The wall clock is plausible, so follow it.
	g.origin.at = wall.Add(-elapsed)
	g.gained = max(g.gained+skew-drift, 0)
	return wall, 0
}

// Follow adopts the time in a message from the primary. It ignores one that only appears to have
// been delayed.
func (g *Group) Follow(t time.Time) {
	now, skew := g.Now()

	// A time slightly in the past is explained by the message's delay, provided that this replica's
	// wall clock confirms its own estimate (skew is 0). A time in the future is not.
	if delay := now.Sub(t); skew != 0 || delay < 0 || delay > StepDelay {
		g.Set(t)
	}
}

// Poll returns the step of the group's time that a majority of the wall clocks, this replica's and
// its peers', supports; see Vote. isDue reports that it has exceeded Tolerance, with about the same
// value, for StepDelay. g.dispute is that value, or 0 while the clocks agree with the group.
func (g *Group) Poll(peers []Reading, restarted bool) (step time.Duration, isDue bool) {
	var offsets []time.Duration
	for _, r := range append(peers, g.Reading(g.wall())) {
		offsets = append(offsets, g.Offset(r))
	}
	step = Vote(offsets, restarted)
	switch {
	case step.Abs() <= Tolerance:
		g.dispute = 0
	case g.dispute == 0 || (step-g.dispute).Abs() > Tolerance:
		g.dispute = step
		g.since = g.elapsed()
	}
	return step, g.dispute != 0 && g.elapsed()-g.since >= StepDelay
}

// Vote returns the largest step of the group's time that more than half of the wall clocks support.
// offsets holds how far each clock is ahead of that time, and must not be empty. Vote sorts it.
//
// restarted reports that the group's time is only that of its last log entry. A clock that is
// behind it then loses a tie.
func Vote(offsets []time.Duration, restarted bool) time.Duration {
	slices.Sort(offsets)

	// These are the two medians, which are equal for an odd number of clocks. A majority is ahead
	// by at least low, and a majority by at most high.
	low := offsets[(len(offsets)-1)/2]
	high := offsets[len(offsets)/2]
	if restarted && low < -Tolerance {
		return high
	}
	return max(low, min(high, 0)) // the value between them that is closest to 0
}

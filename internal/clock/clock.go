// Package clock measures elapsed time for the primary lease. A lease is safe only with a clock that
// never jumps and keeps running while the machine is suspended.
package clock

import "time"

// Clock returns the time since an arbitrary origin. Only the difference between two readings of the
// same Clock is meaningful. It is safe for concurrent use.
type Clock func() time.Duration

// UntilNextPeriod returns the time until the clock next reads a multiple of period. Periodic loops
// that sleep for this long wake together, and an idle process spends most of its CPU time on
// wake-ups. A multiple that is less than an eighth of the period away is skipped, because a timer
// that runs slightly faster than the clock would otherwise reach the same multiple twice.
func (c Clock) UntilNextPeriod(period time.Duration) time.Duration {
	d := period - c()%period
	if d < period/8 {
		d += period
	}
	return d
}

// Monotonic returns Go's monotonic clock. It works under testing/synctest, but unlike System it may
// stop while the machine is suspended.
func Monotonic() Clock {
	start := time.Now()
	return func() time.Duration { return time.Since(start) }
}

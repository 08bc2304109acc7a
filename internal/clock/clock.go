// Package clock measures elapsed time for the primary lease. A lease is safe only with a clock that
// never jumps and keeps running while the machine is suspended.
package clock

import "time"

// Clock returns the time since an arbitrary origin. Only the difference between two readings of the
// same Clock is meaningful. It is safe for concurrent use.
type Clock func() time.Duration

// Monotonic returns Go's monotonic clock. It works under testing/synctest, but unlike System it may
// stop while the machine is suspended.
func Monotonic() Clock {
	start := time.Now()
	return func() time.Duration { return time.Since(start) }
}

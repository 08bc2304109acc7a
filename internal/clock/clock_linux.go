package clock

import (
	"math/rand/v2"
	"sync/atomic"
	"time"

	"golang.org/x/sys/unix"
)

// System returns a clock that follows CLOCK_BOOTTIME, which includes time spent suspended. All
// results in a process have the same origin.
//
// Reading CLOCK_BOOTTIME is a system call, about ten times slower than time.Now. The clock
// therefore caches its offset from the monotonic clock. A suspend shifts the wall clock by the same
// amount, so the offset is refreshed whenever the wall clock shifts. An undetected suspend is
// shorter than tolerance, which is far below the lease's margin for clock drift.
func System() Clock {
	start := time.Now()
	wallStart := start.UnixNano()
	c := &bootClock{
		monotonic: func() (elapsed, wall time.Duration) {
			now := time.Now()
			return now.Sub(start), time.Duration(now.UnixNano() - wallStart)
		},
		boottime: func() (time.Duration, error) {
			var ts unix.Timespec
			err := unix.ClockGettime(unix.CLOCK_BOOTTIME, &ts)
			return time.Duration(ts.Nano()), err
		},
	}
	if _, err := c.boottime(); err != nil { // kernels before 2.6.39
		return Monotonic()
	}
	c.last.Store(c.measure())
	return func() time.Duration { return c.elapsed() + phase }
}

// phase keeps the processes of a host from all contacting etcd and their peers at the same moment.
var phase = rand.N(2 * time.Second)

const tolerance = time.Millisecond

// bootClock approximates CLOCK_BOOTTIME as the monotonic clock plus a cached offset.
type bootClock struct {
	monotonic func() (elapsed, wall time.Duration) // from a common origin; wall may jump
	boottime  func() (time.Duration, error)
	last      atomic.Pointer[offsets]
}

// offsets records how far CLOCK_BOOTTIME and the wall clock were ahead of the monotonic clock.
type offsets struct{ boottime, wall time.Duration }

// elapsed returns CLOCK_BOOTTIME as the monotonic clock plus a cached offset, to save a system
// call. A suspend changes that offset, and also moves the wall clock against the monotonic one, so
// elapsed measures the offset again whenever it sees such a move.
func (c *bootClock) elapsed() time.Duration {
	elapsed, wall := c.monotonic()
	last := c.last.Load()
	if moved := wall - elapsed - last.wall; moved > tolerance || moved < -tolerance {
		last = c.measure()
		c.last.Store(last)
	}
	return elapsed + last.boottime
}

// measure reads CLOCK_BOOTTIME between two monotonic readings, whose distance bounds the error. It
// retries if the goroutine was preempted between them.
func (c *bootClock) measure() *offsets {
	var best *offsets
	var least time.Duration
	for range 10 {
		before, _ := c.monotonic()
		b, err := c.boottime()
		elapsed, wall := c.monotonic()
		if took := elapsed - before; err == nil && (best == nil || took < least) { // System checked for errors
			best = &offsets{boottime: b - elapsed, wall: wall - elapsed}
			least = took
		}
		if least < tolerance/10 {
			break
		}
	}
	return best
}

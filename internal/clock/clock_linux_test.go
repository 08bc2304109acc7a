package clock

import (
	"testing"
	"time"
)

// The first reading after a suspend includes it, but setting the wall clock has no effect.
func TestElapsedTimeIncludesSuspend(t *testing.T) {
	t.Parallel()
	var mono, wall, suspended time.Duration
	reads := 0
	c := &bootClock{
		monotonic: func() (time.Duration, time.Duration) { return mono, wall },
		boottime: func() (time.Duration, error) {
			reads++
			return 5*time.Hour + mono + suspended, nil // 5 hours of earlier uptime
		},
	}
	c.last.Store(c.measure())
	first := c.elapsed()
	check := func(what string, wantReads int) {
		t.Helper()
		if got := c.elapsed() - first; got != mono+suspended {
			t.Errorf("%s: want elapsed time %v, got %v", what, mono+suspended, got)
		}
		if reads != wantReads {
			t.Errorf("%s: got %d reads of CLOCK_BOOTTIME, want %d", what, reads, wantReads)
		}
	}
	check("initially", 1)
	// Linux's maximum slew rate
	mono = time.Second
	wall = time.Second + 500*time.Microsecond
	check("a second", 1)
	suspended += 90 * time.Second
	wall += suspended
	check("a suspend", 2)
	check("the same moment", 2)
	wall -= 24 * time.Hour
	check("the wall clock set back", 3)
	mono += time.Second
	wall += time.Hour + time.Second
	suspended += time.Hour
	check("another suspend", 4)
}

func TestMeasureRetriesAfterPreemption(t *testing.T) {
	t.Parallel()
	var mono time.Duration
	delays := []time.Duration{time.Second, 20 * time.Millisecond, 0}
	c := &bootClock{
		monotonic: func() (time.Duration, time.Duration) { return mono, mono },
		boottime: func() (time.Duration, error) {
			b := mono
			if len(delays) > 0 {
				mono += delays[0]
				delays = delays[1:]
			}
			return b, nil
		},
	}
	c.last.Store(c.measure())
	if got := c.elapsed(); got != mono {
		t.Errorf("want elapsed time %v, got %v", mono, got)
	}
}

func TestSystemTracksRealTime(t *testing.T) {
	t.Parallel()
	const maxError = 5 * time.Millisecond
	system := System()
	start := time.Now()
	first := system()
	inner := time.Now()
	for last := first; time.Since(start) < 20*time.Millisecond; {
		now := system()
		if now < last {
			t.Fatalf("clock went backwards: %v after %v", now, last)
		}
		last = now
	}
	least := time.Since(inner) // this test may be preempted between any two lines
	d := system() - first
	if atMost := time.Since(start); d < least-maxError || d > atMost+maxError {
		t.Errorf("elapsed time = %v, want between %v and %v", d, least, atMost)
	}
}

func BenchmarkSystem(b *testing.B) {
	system := System()
	for b.Loop() {
		system()
	}
}

package clock

import (
	"testing"
	"time"
)

// Steady follows a forward jump immediately, and runs at half speed after a backward jump.
func TestSteadyIsMonotonic(t *testing.T) {
	t.Parallel()
	var elapsed, leap time.Duration
	start := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	s := NewSteady(func() time.Time { return start.Add(elapsed + leap) }, func() time.Duration { return elapsed })
	check := func(floor, want time.Duration) {
		t.Helper()
		if got := s.Next(start.Add(floor).UnixMicro()); got != start.Add(want).UnixMicro() {
			t.Errorf("after %v: Next = %v, want %v", elapsed, time.UnixMicro(got).Sub(start), want)
		}
	}
	check(0, 0)
	leap = time.Hour
	check(0, time.Hour)
	leap = 0
	check(0, time.Hour)
	for range 100 { // half-microsecond steps must not be rounded away
		elapsed += time.Microsecond
		s.Next(0)
	}
	check(0, time.Hour+50*time.Microsecond)
	elapsed = time.Hour
	check(0, 90*time.Minute)
	elapsed = 95 * time.Minute // the wall clock has passed the last result
	check(0, 95*time.Minute)
	elapsed = 2*time.Hour + time.Second
	check(0, 2*time.Hour+time.Second)
	// Simulate a takeover from a primary whose clock was ahead.
	check(3*time.Hour, 3*time.Hour)
	elapsed += time.Minute
	check(3*time.Hour, 3*time.Hour+30*time.Second)
}

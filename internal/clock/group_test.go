package clock

import (
	"testing"
	"time"
)

const day = 24 * time.Hour

func TestVoteNeedsAMajority(t *testing.T) {
	t.Parallel()
	type offsets = []time.Duration
	for _, c := range []struct {
		name      string
		offsets   offsets
		restarted bool
		want      time.Duration
	}{
		{"one of three is ahead", offsets{day, 0, 0}, false, 0},
		{"one of three is behind", offsets{0, -day, 0}, false, 0},
		{"two are wrong in opposite directions", offsets{day, -day, 0}, false, 0},
		{"two of three are ahead", offsets{2 * day, 0, day}, false, day},
		{"two of three are behind", offsets{-2 * day, 0, -day}, false, -day},
		{"one of two is ahead", offsets{day, 0}, false, 0},
		{"one of two is behind", offsets{0, -day}, false, 0},
		{"two disagree about the direction", offsets{day, -day}, false, 0},
		{"both are ahead", offsets{2 * day, day}, false, day},
		{"both are behind", offsets{-2 * day, -day}, false, -day},
		{"two of four are ahead", offsets{day, day, 0, 0}, false, 0},
		{"a single clock", offsets{day}, false, day},
		{"outage, one is ahead", offsets{7 * day, 9 * day, 7 * day}, true, 7 * day},
		{"outage, one is behind", offsets{7 * day, -30 * day, 7 * day}, true, 7 * day},
		{"outage, one of two is ahead", offsets{9 * day, 7 * day}, true, 7 * day},
		{"outage, one of two precedes the log", offsets{-30 * day, 7 * day}, true, 7 * day},
		{"quick restart, one of two is ahead", offsets{day, -time.Second}, true, 0},
		{"the log is ahead of most clocks", offsets{-day, day, -day}, true, -day},
	} {
		if got := Vote(c.offsets, c.restarted); got != c.want {
			t.Errorf("%s: got %v, want %v", c.name, got, c.want)
		}
	}
}

func TestGroupTimeIgnoresAJumpUntilItLasts(t *testing.T) {
	t.Parallel()
	var elapsed, jump time.Duration
	start := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	g := NewGroup(func() time.Time { return start.Add(elapsed + jump) }, func() time.Duration { return elapsed })
	for i, c := range []struct {
		wait, jump, ahead, skew time.Duration
		isDue                   bool
	}{
		{time.Second, time.Second, time.Second, 0, false},
		{time.Second, 0, 0, 0, false},
		{time.Second, day, 0, day, false},
		{StepDelay - 1, day, 0, day, false},
		{0, 0, 0, 0, false},
		{time.Second, day, 0, day, false}, // the delay starts again
		{StepDelay, -day, 0, -day, false}, // also for another value
		{StepDelay, -day, 0, -day, true},
	} {
		elapsed += c.wait
		jump = c.jump
		now, skew := g.Now()
		_, isDue := g.Poll(nil, false)
		if ahead := now.Sub(start) - elapsed; ahead != c.ahead || skew != c.skew || isDue != c.isDue {
			t.Errorf("step %d: got %v ahead, a skew of %v and isDue = %v; want %+v", i, ahead, skew, isDue, c)
		}
	}
}

func TestGroupTimeIgnoresADelayedHeartbeat(t *testing.T) {
	t.Parallel()
	start := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	for sent, want := range map[time.Duration]time.Duration{-time.Minute: 0, -day: -day, time.Minute: time.Minute} {
		g := NewGroup(func() time.Time { return start }, func() time.Duration { return 0 })
		g.Follow(start.Add(sent))
		if now, _ := g.Now(); now.Sub(start) != want {
			t.Errorf("after a heartbeat with offset %v: got %v, want %v", sent, now.Sub(start), want)
		}
	}
}

func TestGroupTimeDoesNotFollowAFastWallClock(t *testing.T) {
	t.Parallel()
	start := time.Date(2026, 1, 1, 0, 0, 0, 0, time.UTC)
	for rate, follows := range map[float64]bool{1 / 0.9: true, 1 / 1.1: true, 2: false, 30: false} {
		var elapsed time.Duration
		g := NewGroup(func() time.Time { return start.Add(time.Duration(float64(elapsed) * rate)) },
			func() time.Duration { return elapsed })
		for ; elapsed < time.Hour; elapsed += 100 * time.Millisecond {
			g.Now()
		}
		now, skew := g.Now()
		if ahead := now.Sub(start) - elapsed; follows != (skew == 0) || !follows && ahead > 2*Tolerance {
			t.Errorf("at rate %.2f: got %v ahead and a skew of %v", rate, ahead, skew)
		}
	}
}

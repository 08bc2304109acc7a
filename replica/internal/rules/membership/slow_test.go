package membership

import (
	"fmt"
	"testing"
	"time"
)

func TestLatencyIgnoresOneDelayAndExpires(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		samples             []time.Duration // one per second
		idle, pending, want time.Duration
	}{
		"lasting":   {samples: []time.Duration{ms, ms, 300 * ms, 200 * ms}, want: 200 * ms},
		"one delay": {samples: []time.Duration{ms, ms, 900 * ms}, want: ms},
		"recovered": {samples: []time.Duration{300 * ms, 300 * ms, ms}, want: ms},
		"idle":      {samples: []time.Duration{ms, 300 * ms, 300 * ms}, idle: 11 * time.Second},
		"stuck":     {pending: 3 * time.Second, want: 3 * time.Second},
	} {
		var l Latency
		now := time.Minute
		for _, took := range tc.samples {
			now += time.Second
			l.Observe(took, now)
		}
		if got := l.Value(tc.pending, now+tc.idle); got != tc.want {
			t.Errorf("%s: got %v, want %v", name, got, tc.want)
		}
	}
}

func TestDiskIsSlowByItselfOrByComparison(t *testing.T) {
	t.Parallel()
	for disks, want := range map[[2]time.Duration]string{
		{ms, 19 * ms}:        "[]",
		{ms, 20 * ms}:        "[{b disk 20ms}]",
		{20 * ms, ms}:        "[{a disk 20ms}]",
		{10 * ms, 40 * ms}:   "[]",
		{0, 40 * ms}:         "[]",
		{100 * ms, 100 * ms}: "[{a disk 100ms} {b disk 100ms}]",
	} {
		g := newGroup(t, Floor{}, "b")
		g.heartbeat("b", Report{DiskLatency: disks[1]})
		if got := fmt.Sprint(g.Slow("a", disks[0], g.in.Floor, g.in.Now)); got != want {
			t.Errorf("%v: got %s, want %s", disks, got, want)
		}
	}
}

package load

import (
	"testing"
	"time"
)

func TestNext(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		sample Sample
		want   [3]Mode // after Quiet, Busy and Crowded
	}{
		{Sample{0, 0}, [3]Mode{Quiet, Quiet, Quiet}},
		{Sample{499, 64}, [3]Mode{Quiet, Quiet, Quiet}},
		{Sample{500, 1}, [3]Mode{Quiet, Busy, Busy}},
		{Sample{999, 1}, [3]Mode{Quiet, Busy, Busy}},
		{Sample{999, 64}, [3]Mode{Quiet, Crowded, Crowded}},
		{Sample{1000, 0}, [3]Mode{Busy, Busy, Busy}},
		{Sample{100_000, 1}, [3]Mode{Busy, Busy, Busy}},
		{Sample{1000, 2}, [3]Mode{Busy, Busy, Crowded}},
		{Sample{1000, 3}, [3]Mode{Busy, Busy, Crowded}},
		{Sample{1000, 4}, [3]Mode{Crowded, Crowded, Crowded}},
	} {
		for from, want := range tt.want {
			if got := Mode(from).Next(tt.sample); got != want {
				t.Errorf("mode %d under %+v becomes %d, want %d", from, tt.sample, got, want)
			}
		}
	}
}

func TestSwitchesOfEachMode(t *testing.T) {
	t.Parallel()
	for m, want := range map[Mode][3]bool{Quiet: {}, Busy: {true, true, false}, Crowded: {true, true, true}} {
		if got := [3]bool{m.Multiplexes(), m.Relays(), m.CollectsAcks()}; got != want {
			t.Errorf("mode %d multiplexes, relays and collects acknowledgements: %v, want %v", m, got, want)
		}
	}
}

// Each step lasts long enough for a sample of its own, except for the bursts.
func TestMeterDrivesTheMode(t *testing.T) {
	t.Parallel()
	now := time.Hour
	meter := NewMeter(now)
	mode := Quiet
	for _, step := range []struct {
		perSecond, sessions int
		during              time.Duration
		want                Mode
		switches            int
	}{
		{1_000_000, 1, 400 * time.Microsecond, Quiet, 0}, // a burst of 400
		{10, 1, 2 * time.Second, Quiet, 0},
		{900, 8, 10 * time.Second, Quiet, 0},
		{1100, 1, 2 * time.Second, Busy, 1},
		{600, 1, 10 * time.Second, Busy, 0},
		{5000, 5, time.Second, Crowded, 1},
		{5000, 2, 10 * time.Second, Crowded, 0},
		{5000, 1, time.Second, Busy, 1},
		{400, 1, 2 * time.Second, Quiet, 1},
		{1_000_000, 1, time.Millisecond, Busy, 1}, // a burst of 1,000
	} {
		switches := 0
		for end := now + step.during; now < end; now += time.Second / time.Duration(step.perSecond) {
			meter.AddCall()
			meter.AddBatch(step.sessions)
			meter.AddBatch(0)
			if s, ok := meter.Take(now); ok && mode.Next(s) != mode {
				mode = mode.Next(s)
				switches++
			}
		}
		if mode != step.want || switches != step.switches {
			t.Errorf("%+v: got mode %d after %d switches", step, mode, switches)
		}
	}
}

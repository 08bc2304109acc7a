package load

import (
	"testing"
	"time"
)

func TestNext(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		load Load
		want [3]Mode // after Quiet, Busy and Crowded
	}{
		{Steady(0, 0), [3]Mode{Quiet, Quiet, Quiet}},
		{Steady(200, 64), [3]Mode{Quiet, Quiet, Quiet}},
		{Steady(201, 0), [3]Mode{Busy, Busy, Busy}},
		{Steady(100_000, 1), [3]Mode{Busy, Busy, Busy}},
		{Steady(1000, 2), [3]Mode{Busy, Busy, Crowded}},
		{Steady(1000, 3), [3]Mode{Busy, Busy, Crowded}},
		{Steady(1000, 4), [3]Mode{Crowded, Crowded, Crowded}},
	} {
		for from, want := range tt.want {
			if got := Mode(from).Next(tt.load); got != want {
				t.Errorf("mode %d under %+v becomes %d, want %d", from, tt.load, got, want)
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

func TestMeterDrivesTheMode(t *testing.T) {
	t.Parallel()
	now := time.Hour
	var meter Meter
	mode := Quiet
	for _, step := range []struct {
		perSecond, sessions int
		during              time.Duration
		want                Mode
		switches            int
	}{
		{1_000_000, 1, 31 * time.Microsecond, Quiet, 0}, // with the next call, a burst of 32
		{10, 1, 2 * time.Second, Quiet, 0},
		{199, 8, time.Hour, Quiet, 0},
		{10, 1, 2 * time.Second, Quiet, 0},
		{1_000_000, 1, 33 * time.Microsecond, Busy, 1},
		{10, 1, 2 * time.Second, Quiet, 1},
		{220, 1, time.Second, Quiet, 0},
		{220, 1, time.Second, Busy, 1},
		{200, 1, 10 * time.Second, Busy, 0},
		{5000, 5, time.Second, Crowded, 1},
		{5000, 2, 10 * time.Second, Crowded, 0},
		{5000, 1, time.Second, Busy, 1},
		{100, 1, 2100 * time.Millisecond, Quiet, 1},
	} {
		switches := 0
		for end := now + step.during; now < end; now += time.Second / time.Duration(step.perSecond) {
			meter.AddCall(now)
			meter.AddBatch(step.sessions)
			meter.AddBatch(0)
			if next := mode.Next(meter.Load(now)); next != mode {
				mode = next
				switches++
			}
		}
		if mode != step.want || switches != step.switches {
			t.Errorf("%+v: got mode %d after %d switches", step, mode, switches)
		}
	}
}

func TestPrimaryIsQuietOneSecondAfterAnyLoad(t *testing.T) {
	t.Parallel()
	var meter Meter
	for range 1_000_000 {
		meter.AddCall(0)
	}
	if !meter.Load(time.Second - 1).Busy {
		t.Error("the bucket drained in less than a second")
	}
	if meter.Load(time.Second).Busy {
		t.Error("the primary is still busy after a second without calls")
	}
}

func TestBacklogMakesASlowPrimaryBusy(t *testing.T) {
	t.Parallel()
	for _, backlog := range []int{busyBacklog - 1, busyBacklog} {
		var meter Meter
		var now time.Duration
		for ; now < time.Minute; now += time.Second / 10 {
			meter.AddCall(now)
			meter.ObserveBacklog(now, backlog)
		}
		if got, want := meter.Load(now).Busy, backlog == busyBacklog; got != want {
			t.Errorf("with a backlog of %d, Busy = %v", backlog, got)
		}
		if meter.Load(now + time.Second).Busy {
			t.Errorf("the primary is still busy a second after a backlog of %d", backlog)
		}
	}
}

func TestSteadyAgreesWithTheMeter(t *testing.T) {
	t.Parallel()
	for _, perSecond := range []int{1, 100, 199, 200, 201, 400, 10_000} {
		var meter Meter
		var now time.Duration
		for ; now < time.Minute; now += time.Second / time.Duration(perSecond) {
			meter.AddCall(now)
			meter.AddBatch(3)
		}
		if got, want := meter.Load(now), Steady(perSecond, 3); got != want {
			t.Errorf("%d calls per second: got %+v, want %+v", perSecond, got, want)
		}
	}
}

package measure

import (
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/meter"
)

// Ratios use the adjacent plain gRPC windows, so a gradual slowdown of the machine cancels out.
func TestFigureUsesAdjacentWindows(t *testing.T) {
	t.Parallel()
	at := func(system string, cpu time.Duration) fleet.Window {
		return fleet.Window{System: system, Callers: 4, LoadReport: control.LoadReport{Calls: 10, Elapsed: time.Second},
			Client: meter.Usage{User: cpu * time.Microsecond}}
	}
	plains := []fleet.Window{at("plain", 100), at("plain", 100), at("plain", 300), at("plain", 500)}
	var rounds []Round
	for i, cpu := range []time.Duration{200, 500, 800} { // 2, 2.5 and 2 times plain gRPC
		rounds = append(rounds, Round{i, plains[i], at("reflected", cpu), plains[i+1]})
	}
	f := FigureOf(Metrics[0], rounds)
	want := Figure{Metric: "cpu", System: "reflected", Callers: 4, Plain: 20, Value: 50, Ratio: 2, Min: 2, Max: 2.5}
	if f != want {
		t.Errorf("figureOf = %+v, want %+v", f, want)
	}
}

// Two systems are compared by their ratios to plain gRPC in the same round.
func TestRelativeRatio(t *testing.T) {
	t.Parallel()
	at := func(number int, plain, system time.Duration) Round {
		used := func(d time.Duration) fleet.Window {
			return fleet.Window{Callers: 4, LoadReport: control.LoadReport{Calls: 1},
				Client: meter.Usage{User: d * time.Microsecond}}
		}
		return Round{number, used(plain), used(system), used(plain)}
	}
	ours := []Round{at(0, 100, 200), at(1, 300, 600)} // 2 times plain
	theirs := []Round{at(0, 200, 800), at(1, 100, 400), at(7, 1, 1)}
	if got := RelativeRatio(FindMetric("cpu"), ours, theirs); got != 0.5 {
		t.Errorf("relativeRatio = %v, want 0.5", got)
	}
	if got := RelativeRatio(FindMetric("cpu"), ours, theirs[2:]); got != 0 {
		t.Errorf("relativeRatio without a common round = %v, want 0", got)
	}
}

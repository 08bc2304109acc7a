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

package workload

import (
	"errors"
	"io"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/measure"
	"github.com/understudy-rpc/understudy/bench/meter"
)

// The comparison fails only if a confidence interval lies entirely above that metric's limit.
func TestEvaluateDetectsRegression(t *testing.T) {
	t.Parallel()
	// at builds n rounds with the given CPU and allocation ratios, adding noise to the CPU ratio.
	at := func(n int, cpu, allocs, noise float64) ratios {
		r := ratios{cfg: measure.Plan{Systems: []string{"reflected"}, Callers: []int{4}, Rounds: n}}
		for i := range n {
			off := 1 + noise*(float64(i)/float64(n-1)-0.5)
			used := func(cpu, allocs float64) fleet.Window {
				return fleet.Window{System: "reflected", Callers: 4,
					LoadReport: control.LoadReport{Calls: 1000, Elapsed: time.Second},
					Client: meter.Usage{User: time.Duration(1e8 * cpu), Allocs: uint64(1e5 * allocs),
						AllocBytes: 1e6},
					Primary: meter.Usage{Allocs: 1e5, AllocBytes: 1e6}}
			}
			r.pairs = append(r.pairs, windowPair{i, [2]fleet.Window{atBase: used(1, 1), atTree: used(cpu*off, allocs)}})
		}
		return r
	}
	for _, c := range []struct {
		name   string
		ratios ratios
		fails  string // substring of the expected error
	}{
		{"unchanged", at(20, 1, 1, 0.1), ""},
		{"slower within the limit", at(20, 1.02, 1, 0.01), ""},
		{"slower within the noise", at(20, 1.05, 1, 0.3), ""},
		{"slower", at(20, 1.05, 1, 0.02), "cpu × 1.050"},
		{"2 percent more allocations", at(20, 1, 1.02, 0), "allocs_client × 1.020"},
		{"cheaper", at(20, 0.9, 0.9, 0.02), ""},
		{"too few rounds", at(5, 1, 1, 0), "too busy"},
	} {
		err := c.ratios.evaluate(io.Discard, 1.03, 1.01)
		if (err == nil) != (c.fails == "") || err != nil && !strings.Contains(err.Error(), c.fails) {
			t.Errorf("%s: evaluate = %v, want error %q", c.name, err, c.fails)
		}
		if costs := strings.Contains(c.fails, "×"); costs != errors.Is(err, errRegression) {
			t.Errorf("%s: evaluate = %v, want errRegression: %v", c.name, err, costs)
		}
	}
}

// Compares this binary with itself, for enough rounds to include a restart of all processes.
func TestCompareRevisionsAlternatesOrder(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and 16 processes")
	}
	cfg := measure.Plan{
		Config:  fleet.DefaultConfig(),
		Systems: []string{"reflected"}, Callers: []int{2}, Rounds: restartEvery + 1, Window: 50 * time.Millisecond,
		WarmUp: 10 * time.Millisecond,
	}
	r, err := compareRevisions(t.Context(), cfg, [2]string{}, io.Discard)
	if err != nil {
		t.Fatal(err)
	}
	if pairs := r.pairsFor("reflected", 2); len(pairs) != cfg.Rounds {
		t.Errorf("%d rounds, want %d", len(pairs), cfg.Rounds)
	}
	for _, p := range r.pairs {
		first := p.windows[p.number%2]
		second := p.windows[1-p.number%2]
		if ratio := p.ratio(revisionCPU); ratio <= 0 || !first.At.Before(second.At) {
			t.Errorf("round %d: ratio %v, windows at %v and %v; want a positive ratio and ascending times",
				p.number, ratio, first.At, second.At)
		}
	}
}

func TestDefaultComparisonNamesTheRatiosOfServerMain(t *testing.T) {
	t.Parallel()
	cfg, err := parseRevisions(nil, io.Discard)
	if err != nil {
		t.Fatal(err)
	}

	var r ratios
	for _, plan := range cfg.plans() {
		for _, name := range plan.Systems {
			base := fleet.Window{System: name, Callers: plan.Callers[0], LoadReport: control.LoadReport{Calls: 1},
				Client: meter.Usage{User: time.Second}}
			tree := base
			tree.Client.User /= 2
			r.pairs = append(r.pairs, windowPair{windows: [2]fleet.Window{atBase: base, atTree: tree}})
		}
	}

	var out strings.Builder
	r.printMainFigures(&out)
	for _, name := range []string{
		"token_cpu_x_before", "table_cpu_x_before", "stock_cpu_x_before", "stock_paced_cpu_x_before",
	} {
		if got := parseFigures(out.String()).get(name); got != 0.5 {
			t.Errorf("%s = %v, want 0.5", name, got)
		}
	}
}

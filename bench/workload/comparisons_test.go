package workload

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/measure"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/report"
)

// Renders a comparison's section of RESULTS.md from synthetic measurements.
func TestWriteComparison(t *testing.T) {
	t.Parallel()
	cfg := comparisonConfig{comparison: disksComparison, dir: t.TempDir(), window: time.Second,
		delay: time.Millisecond}
	cfg.systems = []string{"reflected", "hashicorp-disk"}
	var reports []*measure.Result
	for _, p := range cfg.phases {
		r := &measure.Result{Config: p.plan(cfg), Notes: []string{"a\nnote"}}
		for _, callers := range p.callers {
			for i, s := range cfg.systems {
				at := func(system string, p50 time.Duration) fleet.Window {
					return fleet.Window{System: system, Callers: callers,
						LoadReport: control.LoadReport{Calls: 1, Elapsed: time.Second,
							P50: p50 + 2*r.Config.Delay}, Client: meter.Usage{User: p50}}
				}
				plain := at("plain", 200*time.Microsecond)
				r.Rounds = append(r.Rounds, measure.Round{Number: 0, Before: plain,
					Window: at(s, time.Duration(i+1)*300*time.Microsecond), After: plain})
			}
		}
		reports = append(reports, r)
	}
	if err := cfg.write(&meter.Conditions{}, reports); err != nil {
		t.Fatal(err)
	}
	got, err := os.ReadFile(filepath.Join(cfg.dir, report.ResultsFile))
	if err != nil {
		t.Fatal(err)
	}
	for _, part := range []string{
		"### Three replicas\n\n3 replicas", "- a note\n", "| 64 callers | plain | reflected | hashicorp-disk |",
		"| × hashicorp/raft |  | 0.50 | 1.00 |",
		"Plain gRPC's p50 at 1 caller is 2200 µs with the delay and 200 µs without: 2000 µs more, for an added " +
			"round-trip time of 2000 µs.",
	} {
		if !strings.Contains(string(got), part) {
			t.Errorf("%q is missing from\n%s", part, got)
		}
	}
}

package workload

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/report"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// After the primary is killed or stopped, another server takes over and all servers keep every
// acknowledged call.
func TestTrialMeasuresFailover(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and many processes")
	}
	etcd, err := etcdnode.Start(t.Context(), etcdnode.Config{})
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := etcd.Stop(); err != nil {
			t.Error(err)
		}
	}()
	for _, c := range []struct {
		system string
		kinds  []fleet.Fault
		tight  bool
	}{
		{"reflected", []fleet.Fault{killed, stopped}, false},
		// Use Stable: at Reflected, losing the primary together with a client may cause DataLoss.
		{"stable", []fleet.Fault{killedWithClient}, false},
		{"etcdraft", []fleet.Fault{stopped, killed}, true},
	} {
		t.Run(c.system, func(t *testing.T) {
			s, _ := system.Find(c.system)
			f, err := fleet.Start(t.Context(), s, (&failoverCase{Fault: c.kinds[0], tight: c.tight}).config(),
				etcd.Addr)
			defer f.Stop()
			if err != nil {
				t.Fatal(err)
			}
			for _, k := range c.kinds {
				got, err := f.Trial(t.Context(), k)
				if err != nil {
					t.Fatalf("%s: %v", k.Name, err)
				}
				if g := got.Gap; !g.Recovered || g.Failed > 0 || g.Slowest <= 0 || g.FirstReply <= 0 ||
					g.Calls < fleet.MinCallsBeforeFault {
					t.Errorf("%s: got %+v, want a measured gap without failed calls", k.Name, g)
				}
				if reportsPhases := !s.Raft; reportsPhases != (got.Takeover > 0) {
					t.Errorf("%s: got %+v, want phase times only from Understudy", k.Name, got)
				}
				t.Logf("%s: %+v", k.Name, got)
			}
		})
	}
}

// Renders the failover section of RESULTS.md from synthetic trials.
func TestWriteFailovers(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	cases := failoverConfig{runs: 2, peerRuns: 1, levels: []string{"reflected"}, systems: []string{"etcd"}}.cases()
	for _, c := range cases {
		for i := range c.runs {
			c.trials = append(c.trials,
				fleet.Trial{Gap: control.GapReport{Slowest: time.Duration(20+i) * time.Millisecond,
					FirstReply: 19 * time.Millisecond},
					Takeover: 2 * time.Millisecond, Duplicates: 3})
		}
	}
	cases[0].notes = []string{"something\nhappened"}
	if err := writeFailovers(dir, &meter.Conditions{}, cases); err != nil {
		t.Fatal(err)
	}
	got, err := os.ReadFile(filepath.Join(dir, report.ResultsFile))
	if err != nil {
		t.Fatal(err)
	}
	for _, part := range []string{
		"### SIGSTOP\n\n| ms | runs | slowest call: p50 |",
		"| reflected | 2 | 20.0 | 21.0 | 21.0 | 21.0 | 19.0 | 19.0 | 0 | 6 |", "| etcd, tight | 1 |",
		"### kill -9, 1000 sessions", "- something happened", "failover-stop.svg",
	} {
		if !strings.Contains(string(got), part) {
			t.Errorf("%q is missing from\n%s", part, got)
		}
	}
}

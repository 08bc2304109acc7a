package workload

import (
	"testing"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/benchtest"
	"github.com/understudy-rpc/understudy/bench/system"
)

// After the primary is killed or stopped, another server takes over and all servers keep every
// acknowledged call.
func TestTrialMeasuresFailover(t *testing.T) {
	etcd := benchtest.StartEtcd(t)
	for _, c := range []struct {
		system string
		kinds  []fleet.Fault
		tight  bool
	}{
		{"reflected", []fleet.Fault{killed, stopped}, false},
		{"etcdraft", []fleet.Fault{stopped, killed}, true},
	} {
		t.Run(c.system, func(t *testing.T) {
			s, _ := system.Find(c.system)
			f, err := fleet.Start(t.Context(), s, (&failoverCase{Fault: c.kinds[0], tight: c.tight}).config(),
				etcd)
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

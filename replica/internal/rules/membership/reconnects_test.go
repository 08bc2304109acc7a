package membership

import (
	"testing"

	"github.com/understudy-rpc/understudy/orderstate"
)

func TestBackupThatOnlyReconnectsIsEvicted(t *testing.T) {
	t.Parallel()
	for name, tc := range map[string]struct {
		reconnects int
		advances   bool
		onlyReads  bool
		want       string
	}{
		"once":            {reconnects: 1},
		"twice":           {reconnects: 2, want: "evict b"},
		"during a read":   {reconnects: 2, onlyReads: true, want: "evict b"},
		"twice, and acks": {reconnects: 2, advances: true},
	} {
		g := newGroup(t, Floor{}, "b", "c")
		g.heartbeat("b", Report{})
		if tc.onlyReads {
			g.order.BeginRound()
		} else {
			g.order.Open(orderstate.Nonce{1}, 1, nil, 1)
		}
		for range tc.reconnects {
			g.Disconnect(g.peer("b"), g.in.Now)
			g.Connect(Hello{Member: member("b")}, g.in)
		}
		g.in.Now += 1600 * ms
		g.heartbeat("c", Report{})
		g.Report(g.peer("b"), Report{Restored: true}, 0, g.in.Now)
		if tc.advances {
			g.heartbeat("b", Report{})
		}
		if got := g.check(); got != tc.want {
			t.Errorf("%s: got %q, want %q", name, got, tc.want)
		}
	}
}

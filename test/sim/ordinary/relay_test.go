package ordinary

import (
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// The backups of a group whose writes are all ordinary have no use for the clients' requests.
func TestQuietClientSendsRequestsOnlyWhereTheyMayBeLogged(t *testing.T) {
	type quietGroup struct {
		build
		needsRequests bool
	}
	forEach(t, map[string]quietGroup{
		"ordinary":                 {build{}, false},
		"one deterministic method": {build{options: []replica.Option{replica.WithDeterministic(keyless)}}, true},
		"deterministic":            {build{isDeterministic: true}, true},
	}, func(t *testing.T, c quietGroup) {
		const calls = 20
		const hop = 10 * time.Millisecond
		g := c.start(t, understudytest.Load(fakeload.Quiet))
		conn := g.Dial("caller")
		writeOnce := func() {
			_, err := invoke(t.Context(), conn, write, "a", appendTo("a", "x"))
			g.must(err)
		}
		writeOnce()
		time.Sleep(time.Second) // the session attaches to the backups

		hosts := []string{"caller", "replica0", "replica1", "replica2"}
		for _, from := range hosts {
			for _, to := range hosts {
				g.Network().Slow(simnet.Link{From: from, To: to}, hop)
			}
		}
		toBackup := simnet.Link{From: "caller", To: hosts[1+g.backup()]}
		before := g.Network().Writes()[toBackup]
		began := time.Now()
		for range calls {
			writeOnce()
		}

		if hops := time.Since(began) / calls / hop; hops != 3 {
			t.Errorf("a write took %d hops, want 3", hops)
		}
		sent := g.Network().Writes()[toBackup] - before
		if sendsRequests := sent >= calls; sendsRequests != c.needsRequests {
			t.Errorf("the client sent %d messages to a backup for %d calls", sent, calls)
		}
	})
}

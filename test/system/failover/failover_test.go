// Package failover kills the primary of a group of real processes. It is the one end-to-end test
// that make test runs; package e2e has the others.
package failover

import (
	"fmt"
	"os"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/test/harness/cluster"
)

func TestMain(m *testing.M) {
	code := m.Run()
	cluster.Clean()
	os.Exit(code)
}

// Repeatedly killing the primary under load causes no failed, lost or duplicated calls.
func TestPrimaryKilled(t *testing.T) {
	for level := understudy.Reflected; level <= understudy.Stable; level++ {
		t.Run(level.String(), func(t *testing.T) {
			t.Parallel()
			killPrimaries(t, level)
		})
	}
}

func killPrimaries(t *testing.T, level understudy.Level) {
	c := cluster.New(t, level)
	c.StartReplicas("a", "b", "c")
	x := c.StartClient("x")
	y := c.StartClient("y")
	for _, client := range []*cluster.Client{x, y} {
		client.Load(cluster.Steady)
		client.Await(20)
	}

	const kills = 3
	var at [kills]time.Duration
	for i := range kills {
		p := c.Primary()
		epoch := p.Epoch()
		at[i] = p.Kill()
		c.AwaitPrimary(epoch)
		x.Await(20)
		y.Await(20)
		c.Sleep(time.Second)
		p.Start()
		c.AwaitInSync("a", "b", "c")
	}
	r := c.Finish().NoneFailed()
	for i := range at {
		r.MaxLatency(fmt.Sprintf("kill %d", i+1), at[i], at[i]+time.Second)
	}
}

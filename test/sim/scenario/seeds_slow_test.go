package scenario

import (
	"context"
	"math/rand/v2"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// A tardyConn delivers nothing before readyAt, like a host whose handshake is slow.
type tardyConn struct {
	net.Conn
	readyAt time.Time
}

func (c tardyConn) Read(p []byte) (int, error) {
	time.Sleep(time.Until(c.readyAt))
	return c.Conn.Read(p)
}

// While the watch of the healthy shard a waits for a slow seed, only the other watches hear a's
// replicas. The test repeats, because the order of the watches varies.
func TestSlowSeedTakesNoShardFromARestoredCopy(t *testing.T) {
	t.Parallel()
	for seed := range uint64(5) {
		synctest.Test(t, func(t *testing.T) { testSlowSeed(t, seed) })
	}
}

func testSlowSeed(t *testing.T, seed uint64) {
	production, _, b := newShardedDeployment(t)
	plan := &addressPlan{owner: production, seed: production, seedAddr: "a-replica0:1"}
	var isSlow atomic.Bool
	var dials atomic.Uint64
	dial := func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := plan.dial(ctx, addr)
		isChosen := rand.NewPCG(seed, dials.Add(1)).Uint64()%2 == 0
		if err == nil && addr == stableName && isSlow.Load() && isChosen {
			conn = tardyConn{conn, time.Now().Add(5 * time.Second)}
		}
		return conn, err
	}
	client := production.withConn(dialSeeded(t, dial))
	client.want(rowsRun, "a", "add:1", "1")
	client.want(rowsRun, "b", "add:1", "1")
	staging, _ := copyShard(t, b)

	b.PowerCut(0, 1)
	time.Sleep(20 * time.Second)
	plan.set(production, staging)
	isSlow.Store(true)
	production.Store().SetDown(true)
	production.Network().Reset("seeded", "a-replica0")
	production.Network().Reset("seeded", "a-replica1")
	time.Sleep(3 * time.Minute)

	production.Store().SetDown(false)
	b.Start(0)
	b.Start(1)
	time.Sleep(30 * time.Second)
	client.want(rowsRun, "b", "add:2", "12")
}

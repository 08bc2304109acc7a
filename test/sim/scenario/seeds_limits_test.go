package scenario

import (
	"context"
	"fmt"
	"net"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// The seed's name leads to another deployment while the client's own group is down.
func TestSeededClientRejectsAnUnrelatedGroupAndRecovers(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		production := newRowGroup(t, 2, survivesPowerCut...)
		unrelated := newRowGroup(t, 2)
		plan := &addressPlan{owner: production, seed: production, seedAddr: "replica0:1"}
		client := production.withConn(plan.connect(t))
		client.want(rowsRun, "k", "add:1", "1")

		plan.set(production, unrelated)
		production.PowerCut(0, 1)
		time.Sleep(10 * time.Second)

		_, err := client.call(time.Second, rowsGet, "k", "")
		if want := "the group was re-created"; !strings.Contains(fmt.Sprint(err), want) {
			t.Errorf("the call returned %v, want an error that contains %q", err, want)
		}

		// The seed still leads to the other deployment, so the client must leave it.
		production.Start(0)
		production.Start(1)
		time.Sleep(10 * time.Second)
		client.want(rowsRun, "k", "add:2", "12")
	})
}

// Of the running replicas the client knows only replica 0, which answers with its cached record.
func TestCutOffReplicaDoesNotKeepAClientFromItsSeed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g := newRowGroup(t, 2, minInSync(1))
		plan := &addressPlan{owner: g, seed: g, seedAddr: "replica1:1"}
		client := g.withConn(plan.connect(t))
		client.want(rowsRun, "k", "add:1", "1")

		// Replica 1 takes over, and cannot tell the client that replica 2 then replaces it.
		g.Link(0).Partition()
		partition(g.Cluster, "replica0", "replica1")
		partition(g.Cluster, "replica0", "replica2")
		partition(g.Cluster, "seeded", "replica1")
		time.Sleep(10 * time.Second)

		g.Start(g.AddReplica())
		g.AwaitInSync(2)
		g.Stop(1)

		plan.mu.Lock()
		plan.seedAddr = "replica2:1"
		plan.mu.Unlock()

		_, err := client.call(15*time.Second, rowsGet, "k", "")
		mustSucceed(t, err)
		client.want(rowsRun, "k", "add:2", "12")
		g.Kill(0)
	})
}

// The seed first leads to a replica that has lost the store. All others have been replaced since.
func TestNewClientLeavesASeedThatHasLostTheStore(t *testing.T) {
	t.Parallel()
	runFloor(t, "", 3, registerLedger, func(t *testing.T, g floorGroup) {
		g.Link(2).Partition()
		for _, host := range hostNames("replica", 5) {
			partition(g.Cluster, hostOf(2), host)
		}
		defer g.Kill(2)
		g.AwaitInSync(2)
		for i := range 2 {
			g.Start(g.AddReplica())
			g.AwaitInSync(3)
			g.Stop(i)
			g.AwaitInSync(2)
		}

		var hasDialed atomic.Bool
		dial := func(ctx context.Context, addr string) (net.Conn, error) {
			if addr == "service:1" {
				addr = "replica3:1"
				if !hasDialed.Swap(true) {
					addr = "replica2:1"
				}
			}
			return g.Network().Dialer("seeded")(ctx, addr)
		}
		conn := g.DialSeeds("seeded", []string{"service:1"}, grpc.WithContextDialer(dial))
		wantAddWithin(t, conn, 15*time.Second)
	})
}

// Only one shard keeps running, so a single connection carries the session, the call, the watch of
// the shard map and the watch of each shard that the client has called.
func TestSeededClientNeedsOneMoreStreamPerShard(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const shards = 3
		g := newRowGroup(t, 0, minInSync(1), understudytest.ServerOptions(grpc.MaxConcurrentStreams(3+shards)))
		a := g.AddShard("a", 1)
		b := g.AddShard("b", 1)
		c := g.AddShard("c", 1)
		g.InitShards()

		a.TakeKeys("k")
		b.TakeKeys("b")
		c.TakeKeys("c")

		host := &clientHost{network: g.Network(), name: "seeded"}
		client := g.withConn(host.dialSeed(t, "a-replica0:1"))
		client.want(rowsRun, "k", "add:1", "1")
		client.want(rowsRun, "b", "add:1", "1")
		client.want(rowsRun, "c", "add:1", "1")

		b.Kill(0)
		c.Kill(0)
		time.Sleep(time.Minute) // the grant expires, so the next call is an RPC
		if got := host.open.Load(); got != 1 {
			t.Errorf("the client has %d connections, want 1", got)
		}

		client.want(rowsGet, "k", "", "1")
		client.want(rowsRun, "k", "add:2", "12")
	})
}

// No session reports the version of the shard map, so the client cannot tell that its own is old.
func TestSeededClientHasAnOldMapWhileItsReplicaIsCutOff(t *testing.T) {
	t.Parallel()
	for name, remedy := range map[string]func(*understudytest.Cluster){
		"the replica reaches the store": func(a *understudytest.Cluster) { a.Link(0).Heal() },
		"the replica stops":             func(a *understudytest.Cluster) { a.Kill(0) },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testOldMap(t, remedy)
		})
	}
}

func testOldMap(t *testing.T, remedy func(*understudytest.Cluster)) {
	synctest.Test(t, func(t *testing.T) {
		g := newRowGroup(t, 0, minInSync(1))
		a := g.AddShard("a", 1)
		b := g.AddShard("b", 1)
		g.InitShards()
		a.TakeKeys("a", "m")
		b.TakeKeys("b")

		host := &clientHost{network: g.Network(), name: "seeded"}
		conn := host.dialSeed(t, "a-replica0:1")
		client := g.withConn(conn)
		client.want(rowsRun, "m", "add:1", "1")
		time.Sleep(3 * time.Second) // the watch moves to the only replica

		a.Start(a.AddReplica())
		a.AwaitInSync(2)
		mustSucceed(t, a.Replica(0).Handover(t.Context(), ""))
		a.Link(0).Partition()
		time.Sleep(10 * time.Second)

		b.TakeKeys("m")
		client.want(rowsRun, "m", "add:2", "12")

		listGroups := func() error {
			ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
			defer cancel()

			_, err := transport.Groups(ctx, conn)
			return err
		}
		if err := listGroups(); status.Code(err) != codes.Unavailable {
			t.Errorf("Groups returned %v, want Unavailable", err)
		}

		remedy(a)
		time.Sleep(5 * time.Second)
		mustSucceed(t, listGroups())
	})
}

// The client has no connection to a replica, and the next seed might reach the store.
func TestIdleShardedClientTriesItsSeedsWhileTheStoreIsDown(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g, _, _ := newShardedDeployment(t)
		g.Store().SetDown(true)
		defer g.Store().SetDown(false)

		host := &clientHost{network: g.Network(), name: "seeded"}
		conn := host.dialSeed(t, "a-replica0:1")
		conn.Connect()
		time.Sleep(time.Minute)
		if n := host.opened.Load(); n < 30 || n > 60 {
			t.Errorf("the client has opened %d connections in a minute, want 30 to 60", n)
		}

		g.withConn(conn).want(rowsRun, "a", "add:1", "1")
	})
}

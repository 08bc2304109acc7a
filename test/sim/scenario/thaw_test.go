package scenario

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// freezeUntilExpiry imitates a long freeze of an idle client's process. The replicas close their
// ends of its connections and expire its sessions, and the client notices nothing.
func freezeUntilExpiry(c *understudytest.Cluster, client string, groups ...*understudytest.Cluster) {
	time.Sleep(5 * time.Second) // the client has stopped its keepalive checks by then
	for _, g := range append(groups, c) {
		for _, m := range g.View().InSync {
			if m.Name != client {
				g.Network().ResetEnd(m.Name, client)
			}
		}
	}
	time.Sleep(time.Minute)
}

// forEachCarrier runs test in fake time with calls that are RPCs, and with multiplexed ones.
func forEachCarrier(t *testing.T, test func(*testing.T, *understudytest.Cluster)) {
	t.Parallel()
	for name, load := range map[string]func() (int, int){"RPC": fakeload.Quiet, "multiplexed": fakeload.Busy} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				stockClients := understudytest.ReplicaOptions(replica.WithStockClients(),
					replica.WithPrincipal(replica.Anonymous))
				test(t, understudytest.New(t, 3, registerCounter, understudytest.Logger(verbose),
					understudytest.Load(load), stockClients))
			})
		})
	}
}

// dialAndCount returns a connection that has counted to 3, and has read each count.
func dialAndCount(t *testing.T, c *understudytest.Cluster, client string) *grpc.ClientConn {
	t.Helper()
	conn := c.Dial(client)
	for range 3 {
		_, err := add(t.Context(), conn, "x")
		mustSucceed(t, err)
		_, err = get(t.Context(), conn)
		mustSucceed(t, err)
	}
	return conn
}

func TestReadSucceedsAfterAThaw(t *testing.T) {
	forEachCarrier(t, func(t *testing.T, c *understudytest.Cluster) {
		conn := dialAndCount(t, c, "frozen")
		expired := c.Monitor("frozen").Stats().Session
		freezeUntilExpiry(c, "frozen")

		_, err := add(t.Context(), c.Dial("writer"), "x")
		mustSucceed(t, err)
		if n, err := get(t.Context(), conn); n != 4 || err != nil {
			t.Errorf("get() = %d, %v; want 4", n, err)
		}
		if c.Monitor("frozen").Stats().Session == expired {
			t.Error("the session has not expired")
		}
	})
}

// A freeze can outlast an idempotency key, so a key does not make it safe to repeat the write.
func TestWriteHasAnUnknownOutcomeAfterAThaw(t *testing.T) {
	forEachCarrier(t, func(t *testing.T, c *understudytest.Cluster) {
		for i, md := range []metadata.MD{nil, metadata.Pairs("idempotency-key", "k")} {
			client := fmt.Sprint("frozen", i)
			conn := dialAndCount(t, c, client)
			freezeUntilExpiry(c, client)

			ctx := metadata.NewOutgoingContext(t.Context(), md)
			if _, err := add(ctx, conn, "x"); status.Code(err) != codes.Unknown {
				t.Errorf("add() with the metadata %v returned %v, want Unknown", md, err)
			}
		}
	})
}

// The session that expires is that of the entry replica, which forwards the stock client's calls.
func TestForwardedReadSucceedsAfterAThaw(t *testing.T) {
	forEachCarrier(t, func(t *testing.T, c *understudytest.Cluster) {
		conn := c.DialStock("stock", []int{2})
		_, err := add(t.Context(), conn, "x")
		mustSucceed(t, err)
		freezeUntilExpiry(c, "replica2")

		if n, err := get(t.Context(), conn); n != 1 || err != nil {
			t.Errorf("get() = %d, %v; want 1", n, err)
		}
	})
}

func TestReadInFlightOutlastsItsSession(t *testing.T) {
	forEachCarrier(t, func(t *testing.T, c *understudytest.Cluster) {
		conn := dialAndCount(t, c, "client")
		for i := range 3 {
			partition(c, "client", hostOf(i))
			c.Network().ResetEnd(hostOf(i), "client")
			defer time.AfterFunc(time.Minute, func() { healLink(c, "client", hostOf(i)) }).Stop()
		}

		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
		defer cancel()
		count := new(wrapperspb.Int64Value)
		err := conn.Invoke(ctx, "/test.Counter/Get", new(wrapperspb.StringValue), count)
		if count.GetValue() != 3 || err != nil {
			t.Errorf("Get = %d, %v; want 3", count.GetValue(), err)
		}
	})
}

func TestReadOnlyStreamOpensAfterAThaw(t *testing.T) {
	forEachLiveRead(t, func(t *testing.T, method string) {
		withFeeds(t, 3, func(t *testing.T, g *feedGroup) {
			g.append("a", 2)
			freezeUntilExpiry(g.Cluster, "writer")

			s := g.subscribe(g.conn, method, &feedItem{Name: "a", Number: 1})
			s.want(2)

			// The stream belongs to the new session, and survives a failover with it.
			g.Kill(0)
			g.append("a", 1)
			s.want(3)
		})
	})
}

func TestReadOfAShardSucceedsAfterAThaw(t *testing.T) {
	withFeeds(t, 0, func(t *testing.T, g *feedGroup) {
		a := g.AddShard("a", 1)
		b := g.AddShard("b", 1)
		g.InitShards()
		a.TakeKeys("k")
		b.TakeKeys("l", "m")
		g.append("k", 1)
		g.append("l", 2)
		g.append("m", 3)
		freezeUntilExpiry(a, "writer", b)

		a.TakeKeys("m")
		g.subscribe(g.conn, feedEvents, &feedItem{Name: "m"}).wantUpTo(3)
		g.subscribe(g.conn, feedEvents, &feedItem{Name: "k"}).wantUpTo(1)
		g.subscribe(g.conn, feedEvents, &feedItem{Name: "l"}).wantUpTo(2)
	})
}

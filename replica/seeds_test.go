package replica_test

import (
	"context"
	"net"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// dialSeeds connects through an address at which nothing listens, followed by the given replicas.
func dialSeeds(t *testing.T, c *understudytest.Cluster, group string, names ...string) *grpc.ClientConn {
	seeds := []string{"nowhere:1"}
	for _, name := range names {
		r, _ := c.View().Replica(name)
		seeds = append(seeds, r.Addr)
	}
	return dialGroup(t, group, simulatedDialOptions(c, transport.WithSeeds(seeds...))...)
}

func TestSeededClientOutlivesAllOriginalReplicas(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerTurnstile)
		conn := dialSeeds(t, c, "test", "replica0")
		wantTurnstile(t, conn, "Pass", "1")
		for i := range 3 {
			c.Kill(i)
			wantTurnstile(t, conn, "Pass", strconv.Itoa(i+2))
			c.Start(c.AddReplica())
			c.AwaitInSync(3)
			time.Sleep(time.Second) // lets the client find another seed
		}
	})
}

// strings.Split leaves such a space in "a:1, b:1".
func TestSeedsAreTrimmed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 1, registerTurnstile)
		seeds := transport.WithSeeds("nowhere:1", " "+c.View().Replicas[0].Addr)
		wantTurnstile(t, dialGroup(t, "test", simulatedDialOptions(c, seeds)...), "Pass", "1")
	})
}

func TestSeededClientSkipsSilentSeed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerTurnstile)
		c.Network().Partition(simnet.Link{From: "replica2", To: "client"})
		wantTurnstile(t, dialSeeds(t, c, "test", "replica2", "replica1"), "Pass", "1")
	})
}

func TestSeededClientStartsWithoutStore(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerTurnstile)
		conn := dialSeeds(t, c, "test", "replica1")
		for i := range 3 {
			c.Link(i).Partition()
			defer c.Link(i).Heal()
		}
		time.Sleep(20 * time.Second)
		wantTurnstile(t, conn, "Pass", "1")
	})
}

func TestSeedRefusalIsReported(t *testing.T) {
	t.Parallel()
	deny := replica.WithSessionAuth(func(context.Context) error {
		return status.Error(codes.PermissionDenied, "no ticket")
	})
	for want, opts := range map[string][]replica.Option{`belongs to group "test"`: nil, "no ticket": {deny}} {
		synctest.Test(t, func(t *testing.T) {
			c := newReflected(t, 1, registerTurnstile, understudytest.ReplicaOptions(opts...))
			conn := dialGroup(t, "other", simulatedDialOptions(c, transport.WithSeeds(c.View().Replicas[0].Addr))...)
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if _, err := callTurnstile(ctx, conn, "Pass"); err == nil || !strings.Contains(err.Error(), want) {
				t.Errorf("got %v, want %q", err, want)
			}
		})
	}
}

func TestWrongGroupNameFailsAtOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 2, registerTurnstile)
		first := c.View().Replicas[0].Addr
		second := c.View().Replicas[1].Addr

		// An unreachable seed may have the group, so the name is not necessarily wrong.
		for want, seeds := range map[codes.Code][]string{
			codes.FailedPrecondition: {first, second},
			codes.Unavailable:        {first, "nowhere:1"},
		} {
			conn := dialGroup(t, "other", simulatedDialOptions(c, transport.WithSeeds(seeds...))...)
			for range 2 {
				began := time.Now()
				_, err := callTurnstile(t.Context(), conn, "Pass")
				took := time.Since(began)

				namesGroup := strings.Contains(status.Convert(err).Message(), `belongs to group "test"`)
				if status.Code(err) != want || !namesGroup || took > 100*time.Millisecond {
					t.Errorf("seeds %v: got %v after %v, want %v at once", seeds, err, took, want)
				}
			}
		}
	})
}

func TestClientRecoversFromASeedOfAnotherService(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 2, registerTurnstile)
		other := newReflected(t, 1, registerTurnstile, understudytest.Name("other"))
		var network atomic.Pointer[simnet.Network]
		dial := grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
			return network.Load().Dialer("client")(ctx, addr)
		})
		conn := dialGroup(t, "test", append(simulatedDialOptions(c, transport.WithSeeds("replica0:1")), dial)...)

		network.Store(other.Network())
		if _, err := callTurnstile(t.Context(), conn, "Pass"); status.Code(err) != codes.FailedPrecondition {
			t.Errorf("got %v, want FailedPrecondition", err)
		}

		network.Store(c.Network())
		other.Kill(0)
		time.Sleep(5 * time.Second)
		wantTurnstile(t, conn, "Pass", "1")
	})
}

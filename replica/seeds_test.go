package replica_test

import (
	"context"
	"strconv"
	"strings"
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

package understudytest

import (
	"context"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/slot"
)

// Group returns the name of the cluster's group, for transport.CallGroup.
func (c *Cluster) Group() string { return c.group }

// InitShards does what understudyctl shards init does. If c has replicas, they keep all slots.
// Otherwise the slots are divided among the shards that [Cluster.AddShard] has started.
func (c *Cluster) InitShards() {
	c.t.Helper()
	c.withMover(func(ctx context.Context, m *mover.Mover) error { return m.Init(ctx) })
}

// Balance adds the given shards to the service, and moves slots until all shards have equal shares.
func (c *Cluster) Balance(added ...*Cluster) {
	c.t.Helper()
	var groups []string
	for _, s := range added {
		groups = append(groups, s.group)
	}
	c.withMover(func(ctx context.Context, m *mover.Mover) error { return m.Run(ctx, mover.Balance(), groups...) })
}

// TakeKeys moves the slots of the given keys to c's group.
func (c *Cluster) TakeKeys(keys ...understudy.Path) {
	c.t.Helper()
	var slots []int
	for _, key := range keys {
		slots = append(slots, int(slot.Of(string(key))))
	}
	c.withMover(func(ctx context.Context, m *mover.Mover) error {
		return m.Run(ctx, mover.To(c.group, slots), c.group)
	})
}

// Drain moves all slots of c's group to the other shards, and removes it from the service.
func (c *Cluster) Drain() {
	c.t.Helper()
	c.withMover(func(ctx context.Context, m *mover.Mover) error {
		_, err := m.Drain(ctx, c.group)
		return err
	})
}

// withMover runs a mover on the host "mover", and fails the test if f does.
func (c *Cluster) withMover(f func(context.Context, *mover.Mover) error) {
	c.t.Helper()
	m := mover.New(mover.Config{Service: c.service, Store: c.store,
		Dial: func(r election.Replica) (*grpc.ClientConn, error) {
			return c.dialPeer("mover", r)
		}})
	defer m.Close()
	if err := f(c.t.Context(), m); err != nil {
		c.t.Fatal(err)
	}
}

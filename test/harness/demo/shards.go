package demo

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/internal/slot"
)

// shardNames names the two groups of a sharded demo.
var shardNames = []string{"s1", "s2"}

func (r *Runner) isSharded() bool { return len(r.MovedKeys) > 0 }

// withMover calls f with the mover that understudyctl shards uses.
func (c *cluster) withMover(f func(*mover.Mover) error) error {
	client, err := election.Dial(strings.Split(c.etcd, ","), nil, "", "")
	if err != nil {
		return err
	}
	defer client.Close()
	m := mover.New(mover.Config{Service: c.name, Store: election.NewEtcdStore(client),
		Dial: func(r election.Replica) (*grpc.ClientConn, error) {
			return grpc.NewClient(r.PeerAddr, grpc.WithTransportCredentials(insecure.NewCredentials()))
		}})
	defer m.Close()
	return f(m)
}

// runShards runs the sharded scenario: a move during kills, the upgrade, and a move back during
// kills. It returns when that is complete and the duration has elapsed.
func (r *Runner) runShards(ctx context.Context) error {
	if err := r.killDuringMove(ctx, shardNames[1]); err != nil {
		return err
	}
	r.eachGroup(func(g group) { r.rollingUpgrade(ctx, g, minCompared/10) })
	for _, g := range r.cluster.groups {
		if _, err := g.await(ctx, view.checkMigrated); err != nil {
			return fmt.Errorf("upgrade: %w", err)
		}
	}
	r.logf("both shards have finished the migration")
	if err := r.killDuringMove(ctx, shardNames[0]); err != nil {
		return err
	}
	r.eachGroup(func(g group) { r.killPrimaries(ctx, g, r.KillEvery) })
	return sleep(ctx, time.Until(r.began.Add(r.Duration)))
}

// killDuringMove waits for KillEvery, starts moving MovedKeys to a shard, and kills both primaries.
func (r *Runner) killDuringMove(ctx context.Context, shard string) error {
	if err := sleep(ctx, r.KillEvery); err != nil {
		return err
	}
	views := make([]view, len(r.cluster.groups))
	for i, g := range r.cluster.groups {
		var err error
		if views[i], err = g.await(ctx, view.checkInSync); err != nil {
			return err
		}
	}
	var slots []int
	for _, key := range r.MovedKeys {
		slots = append(slots, int(slot.Of(key)))
	}
	r.logf("moving %s to shard %s", strings.Join(r.MovedKeys, ", "), shard)
	moved := make(chan error)
	go func() {
		moved <- r.cluster.withMover(func(m *mover.Mover) error {
			return m.Run(ctx, mover.To(r.cluster.name+"."+shard, slots))
		})
	}()
	_ = sleep(ctx, killDelay)
	for i, g := range r.cluster.groups {
		r.kill(g, views[i])
	}
	if err := <-moved; err != nil {
		return fmt.Errorf("move: %w", err)
	}
	r.logf("moved")
	return nil
}

// killDelay lets a move begin before the kills.
const killDelay = 20 * time.Millisecond

// eachGroup calls f for all groups concurrently.
func (r *Runner) eachGroup(f func(group)) {
	var wg sync.WaitGroup
	defer wg.Wait()
	for _, g := range r.cluster.groups {
		wg.Go(func() { f(g) })
	}
}

// checkMigrated returns nil if all replicas are in-sync and have finished their migrations.
func (v view) checkMigrated() error {
	err := v.checkInSync()
	for _, r := range v {
		err = errors.Join(err, ErrorIf(r.status.Migrating, "%s has not finished its migrations", r.name))
	}
	return err
}

func sleep(ctx context.Context, d time.Duration) error {
	select {
	case <-ctx.Done():
		return context.Cause(ctx)
	case <-time.After(d):
		return nil
	}
}

package workload

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/measure"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/test/harness/editionspb"
	"github.com/understudy-rpc/understudy/test/harness/etcdcluster"
)

const (
	etcdCallers = 64
	etcdKeys    = 1000

	// etcdWriteInterval separates the writes that start at a fixed rate.
	etcdWriteInterval = 2 * time.Millisecond

	// etcdProbeInterval separates the puts around a kill, and is the resolution of its pause.
	etcdProbeInterval = 5 * time.Millisecond
)

var etcdValue = strings.Repeat("v", 256)

// An etcdTarget is a cluster that serves the etcd API, with one client for all its addresses.
type etcdTarget struct {
	name    string
	cluster *etcdcluster.Cluster
	client  *clientv3.Client
}

// newEtcdTarget takes ownership of cluster, and writes the keys that the loads read.
func newEtcdTarget(ctx context.Context, name string, cluster *etcdcluster.Cluster) (*etcdTarget, error) {
	client, err := cluster.Dial()
	if err != nil {
		cluster.Stop()
		return nil, err
	}
	t := &etcdTarget{name: name, cluster: cluster, client: client}

	var puts errgroup.Group
	puts.SetLimit(etcdCallers)
	for key := range etcdKeys {
		puts.Go(func() error { return t.put(ctx, strconv.Itoa(key)) })
	}
	if err := puts.Wait(); err != nil {
		t.stop()
		return nil, err
	}
	return t, nil
}

func (t *etcdTarget) stop() {
	t.client.Close()
	t.cluster.Stop()
}

func randomEtcdKey() string {
	return strconv.Itoa(rand.N(etcdKeys))
}

func (t *etcdTarget) put(ctx context.Context, key string) error {
	_, err := t.client.Put(ctx, key, etcdValue)
	return err
}

func (t *etcdTarget) get(ctx context.Context) error {
	resp, err := t.client.Get(ctx, randomEtcdKey())
	if err != nil {
		return err
	}
	if len(resp.Kvs) != 1 || string(resp.Kvs[0].Value) != etcdValue {
		return fmt.Errorf("a get returned %v", resp.Kvs)
	}
	return nil
}

// writeKeyed calls a method that has a key option. etcd has none, and receives a put instead.
func (t *etcdTarget) writeKeyed(ctx context.Context) error {
	key := "keyed-" + randomEtcdKey()
	if t.name == "etcd" {
		return t.put(ctx, key)
	}

	task := editionspb.Task_builder{Name: &key, Owner: editionspb.Owner_builder{Team: &etcdValue}.Build()}.Build()
	_, err := editionspb.NewTasksClient(t.client.ActiveConnection()).Put(ctx, task)
	return err
}

// An etcdLoad runs for about one window, and returns the members' CPU time per operation in µs.
type etcdLoad func(ctx context.Context, t *etcdTarget, window time.Duration) (float64, error)

// measureCPU runs load, and repeats it if the leader has changed meanwhile.
func (t *etcdTarget) measureCPU(ctx context.Context, load etcdLoad, window time.Duration) (float64, error) {
	for range 1 + measure.MaxRetries {
		before, err := t.cluster.AwaitLeader(ctx)
		if err != nil {
			return 0, err
		}
		cost, loadErr := load(ctx, t, window)
		after, err := t.cluster.AwaitLeader(ctx)
		if err != nil || after == before {
			return cost, errors.Join(loadErr, err)
		}
	}
	return 0, fleet.ErrDisturbed
}

// cpuPerCall repeats call in each caller for one window, and returns the members' CPU time per call
// in µs.
func (t *etcdTarget) cpuPerCall(callers int, window time.Duration, call func() error) (float64, error) {
	before, err := meter.ReadCPU(t.cluster.PIDs())
	if err != nil {
		return 0, err
	}

	end := time.Now().Add(window)
	var calls atomic.Int64
	var running errgroup.Group
	for range callers {
		running.Go(func() error {
			for {
				calls.Add(1)
				if err := call(); err != nil || time.Now().After(end) {
					return err
				}
			}
		})
	}
	if err := running.Wait(); err != nil {
		return 0, err
	}

	after, err := meter.ReadCPU(t.cluster.PIDs())
	return stats.Microseconds(after.CPU()-before.CPU()) / float64(calls.Load()), err
}

func loadGets(ctx context.Context, t *etcdTarget, window time.Duration) (float64, error) {
	return t.cpuPerCall(etcdCallers, window, func() error { return t.get(ctx) })
}

func loadPuts(ctx context.Context, t *etcdTarget, window time.Duration) (float64, error) {
	return t.cpuPerCall(etcdCallers, window, func() error { return t.put(ctx, randomEtcdKey()) })
}

// loadGetsBesideWrites charges the CPU time of the writes to the gets.
func loadGetsBesideWrites(ctx context.Context, t *etcdTarget, window time.Duration) (float64, error) {
	// Each write has its own timer. A ticker drops ticks under load, so the busier system would
	// receive fewer writes.
	var writes errgroup.Group
	for delay := time.Duration(0); delay < window; delay += etcdWriteInterval {
		writes.Go(func() error {
			time.Sleep(delay)
			return t.writeKeyed(ctx)
		})
	}

	cost, err := loadGets(ctx, t, window)
	return cost, errors.Join(err, writes.Wait())
}

// loadEvents gives each caller a stream that watches the same key. The next put starts once all
// have its event, so that no system can save work by falling behind and sending batches.
func loadEvents(ctx context.Context, t *etcdTarget, window time.Duration) (float64, error) {
	const key = "watched"
	ctx, cancel := context.WithTimeout(ctx, window+time.Minute)
	defer cancel()

	var watches []clientv3.WatchChan
	for range etcdCallers {
		// The client would share one stream among watches with equal metadata.
		ctx := metadata.AppendToOutgoingContext(ctx, "watcher", strconv.Itoa(rand.Int()))
		watch := t.client.Watch(ctx, key, clientv3.WithCreatedNotify())
		if resp := <-watch; !resp.Created {
			return 0, errors.Join(errors.New("a watch did not start"), resp.Err())
		}
		watches = append(watches, watch)
	}

	cost, err := t.cpuPerCall(1, window, func() error {
		put, err := t.client.Put(ctx, key, etcdValue)
		if err != nil {
			return err
		}
		for _, watch := range watches {
			resp := <-watch
			if len(resp.Events) != 1 || resp.Events[0].Kv.ModRevision != put.Header.Revision {
				return fmt.Errorf("a watch received %+v, want the event of revision %d", resp, put.Header.Revision)
			}
		}
		return nil
	})
	return cost / etcdCallers, err
}

// measurePause kills the leader and returns the pause. It waits until that member is ready again,
// because its restart would slow down the next measurement.
func (t *etcdTarget) measurePause(ctx context.Context) (time.Duration, error) {
	leader, err := t.cluster.AwaitLeader(ctx)
	if err != nil {
		return 0, err
	}
	pause, err := t.killUnderPuts(ctx, leader)
	if err != nil {
		return 0, err
	}

	if err := t.cluster.Restart(leader); err != nil {
		return 0, err
	}
	_, err = t.cluster.AwaitLeader(ctx)
	return pause, err
}

// killUnderPuts returns the time from the kill until a put succeeds that has started after it.
func (t *etcdTarget) killUnderPuts(ctx context.Context, leader int) (time.Duration, error) {
	// An older client could still be in its backoff for the member that was killed last.
	client, err := t.cluster.Dial()
	if err != nil {
		return 0, err
	}
	defer client.Close()

	var probes sync.WaitGroup
	defer probes.Wait()
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()

	// Puts start at a fixed rate. etcd lets a put that it has forwarded to a dead leader time out,
	// so a closed loop would measure that timeout and not the election.
	var isKilled atomic.Bool
	resumed := make(chan struct{})
	resume := sync.OnceFunc(func() { close(resumed) })
	probes.Go(func() {
		for cli.Pause(ctx, etcdProbeInterval) == nil {
			probes.Go(func() {
				startsAfterKill := isKilled.Load()
				_, err := client.Put(ctx, randomEtcdKey(), etcdValue)
				if err == nil && startsAfterKill {
					resume()
				}
			})
		}
	})
	if err := cli.Pause(ctx, 500*time.Millisecond); err != nil {
		return 0, err
	}

	start := time.Now()
	t.cluster.Kill(leader)
	isKilled.Store(true)
	select {
	case <-resumed:
	case <-ctx.Done():
		return 0, fmt.Errorf("no put succeeds: %w", context.Cause(ctx))
	}
	return time.Since(start), nil
}

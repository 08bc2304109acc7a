package election

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
)

func TestWatchDetectsEventsFromReplacedStore(t *testing.T) {
	t.Parallel()
	listed := entries{"/g/record": {value: "a", mod: 6}}
	for _, test := range []struct {
		name  string
		key   string
		prev  int64 // previous ModRevision; 0 if the key is new
		value string
		valid bool
	}{
		{"update of the listed value", "/g/record", 6, "a", true},
		{"same previous revision, different value", "/g/record", 6, "d", false},
		{"a new key", "/g/replicas/b", 0, "a", true},
		{"update of an earlier revision", "/g/record", 3, "a", false},
		{"update of a later revision", "/g/record", 8, "a", false},
		{"creation of a listed key", "/g/record", 0, "a", false},
		{"update of an unlisted key", "/g/replicas/b", 5, "a", false},
	} {
		event := &clientv3.Event{Kv: &mvccpb.KeyValue{Key: []byte(test.key), ModRevision: 9}}
		if test.prev > 0 {
			event.PrevKv = &mvccpb.KeyValue{Key: []byte(test.key), Value: []byte(test.value), ModRevision: test.prev}
		}
		if keysOf("/", "g").matchPrevious(listed, event) != test.valid {
			t.Errorf("%s: matchPrevious = %v, want %v", test.name, !test.valid, test.valid)
		}
	}
}

// A hangingKV leaves the reads unanswered for which hangs returns true. They are numbered from 1.
type hangingKV struct {
	clientv3.KV
	hangs   func(read int64) bool
	latency time.Duration // of the other reads
	reads   atomic.Int64
}

func (kv *hangingKV) Get(ctx context.Context, _ string, _ ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	if kv.hangs(kv.reads.Add(1)) {
		<-ctx.Done()
		return nil, ctx.Err()
	}

	select {
	case <-time.After(kv.latency):
	case <-ctx.Done():
		return nil, ctx.Err()
	}
	return &clientv3.GetResponse{Header: new(pb.ResponseHeader)}, nil
}

// Every replica watches every shard, so unlimited hedges would keep a slow etcd overloaded.
func TestWatchesShareLimitOnHedges(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const watches = 64
		kv := &hangingKV{hangs: func(int64) bool { return true }}
		store := NewEtcdStore(&clientv3.Client{KV: kv})
		for i := range watches {
			store.Open(fmt.Sprint("g", i), Config{}).Watch(t.Context())
		}

		time.Sleep(listTimeout - time.Second)
		const hedgesOfOneRead = 14
		if got, want := kv.reads.Load(), int64(watches+hedgesOfOneRead); got > want {
			t.Fatalf("%d watches have sent %d reads, want at most %d", watches, got, want)
		}

		// The limit must not delay other requests, such as those of an election.
		ctx, cancel := context.WithTimeout(t.Context(), 5*hedgeDelay)
		defer cancel()
		before := kv.reads.Load()
		_, _ = store.Open("g0", Config{}).Read(ctx) // times out
		if got := kv.reads.Load() - before; got < 5 {
			t.Errorf("Read beside the watches has made %d attempts, want the first and two hedges of two", got)
		}
	})
}

func TestManyWatchesAvoidHungMember(t *testing.T) {
	for name, hangs := range map[string]func(read int64, elapsed time.Duration) bool{
		"one of three endpoints": func(read int64, _ time.Duration) bool { return read%3 == 0 },
		"behind a load balancer": func(_ int64, elapsed time.Duration) bool { return elapsed <= redialDelay },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				start := time.Now()
				kv := &hangingKV{hangs: func(read int64) bool { return hangs(read, time.Since(start)) }}
				w := &watcher{e: newEtcd(func() *clientv3.Client { return &clientv3.Client{KV: kv} }, nil)}
				ctx, cancel := context.WithTimeout(t.Context(), DefaultTTL)
				defer cancel()

				var lists sync.WaitGroup
				for range 64 {
					lists.Go(func() {
						if _, _, err := w.list(ctx); err != nil {
							t.Errorf("list: %v", err)
						}
					})
				}
				lists.Wait()
			})
		})
	}
}

// A watch that backed off while it waited for its turn would leave the lock idle, and stay stalled.
func TestWatchesTakeTurnsWithoutBackoff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const watches = 64
		kv := &hangingKV{hangs: func(read int64) bool { return read <= watches }, latency: 30 * time.Millisecond}
		w := &watcher{e: newEtcd(func() *clientv3.Client { return &clientv3.Client{KV: kv} }, nil)}
		start := time.Now()

		var lists sync.WaitGroup
		for range watches {
			lists.Go(func() {
				if _, _, err := w.list(t.Context()); err != nil {
					t.Errorf("list: %v", err)
				}
			})
		}
		lists.Wait()

		if got, limit := time.Since(start), 2*watches*kv.latency; got > limit {
			t.Errorf("the lists took %v of fake time, want at most %v", got, limit)
		}
	})
}

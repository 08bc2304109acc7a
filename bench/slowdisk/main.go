// Command slowdisk compares the latency of Understudy and hashicorp/raft when disks are slow.
//
//	go -C bench run ./slowdisk
//
// It runs in fake time, where each of three replicas has a disk of its own and CPU time is free, so
// the load of the machine does not affect the result. A hop takes 200 to 300 µs and a sync 1 ms.
// The load is YCSB's workload A at 1,000 operations per second. Both systems serve gRPC over the
// same links. Understudy has no option other than its journal and the keys of the methods.
//
// The standard output has the ratios of the 99th percentiles, each from the scenario in which it is
// highest. The standard error has the figures of every scenario.
package main

import (
	"context"
	"fmt"
	"math/rand"
	"os"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/pingcap/go-ycsb/pkg/generator"

	"github.com/understudy-rpc/understudy/bench/kv"
)

const (
	operations = 5000
	interval   = time.Millisecond // mean time between two operations
	records    = 100_000
	syncTime   = time.Millisecond
)

// A scenario gives the duration of a sync that begins now on the disk of replica i. Replica 0 is
// the primary or leader.
type scenario struct {
	name string
	sync func(i int) time.Duration
}

var scenarios = []scenario{
	{"steady", func(int) time.Duration { return syncTime }},
	{"one backup syncs in 10 ms", func(i int) time.Duration { return []time.Duration{1, 1, 10}[i] * syncTime }},
	{"each stalls 20 ms a second", func(i int) time.Duration {
		phase := (time.Duration(time.Now().UnixNano()) + time.Duration(i)*time.Second/3) % time.Second
		return syncTime + max(0, 20*time.Millisecond-phase)
	}},
}

// Package synctest needs a test, so the command runs as one. It exits before PASS is printed.
func main() {
	testing.Main(nil, []testing.InternalTest{{Name: "slowdisk", F: func(t *testing.T) {
		var write, read float64
		for _, s := range scenarios {
			ours := measure(t, s, "understudy", startUnderstudy)
			raft := measure(t, s, "raft", startRaft)
			write = max(write, ours.writes.percentile(99)/raft.writes.percentile(99))
			read = max(read, ours.reads.percentile(99)/raft.reads.percentile(99))
		}
		if !t.Failed() {
			fmt.Printf("slow_disk_write_p99_x_raft=%.2f\nslow_disk_read_p99_x_raft=%.2f\n", write, read)
			os.Exit(0)
		}
	}}}, nil, nil)
}

type latencies []time.Duration

// percentile returns milliseconds.
func (l latencies) percentile(p int) float64 {
	return slices.Sorted(slices.Values(l))[len(l)*p/100].Seconds() * 1e3
}

type result struct{ reads, writes latencies }

func measure(t *testing.T, s scenario, system string, start func(*testing.T, scenario) kv.KVClient) (r result) {
	synctest.Test(t, func(t *testing.T) { r = offerLoad(t, start(t, s)) })
	fmt.Fprintf(os.Stderr, "%-27s %-10s read p50 %5.2f p99 %5.2f ms, write p50 %5.2f p99 %5.2f ms\n", s.name, system,
		r.reads.percentile(50), r.reads.percentile(99), r.writes.percentile(50), r.writes.percentile(99))
	return r
}

// offerLoad starts operations in an open loop. The first fifth of them only warms the system up.
func offerLoad(t *testing.T, client kv.KVClient) (r result) {
	random := rand.New(rand.NewSource(1))
	keys := generator.NewScrambledZipfian(0, records-1, generator.ZipfianConstant)
	var mu sync.Mutex
	var wg sync.WaitGroup
	for i := range operations {
		time.Sleep(time.Duration(random.ExpFloat64() * float64(interval)))
		key := fmt.Sprint(keys.Next(random))
		isRead := random.Intn(2) == 0
		wg.Go(func() {
			began := time.Now()
			if err := call(t.Context(), client, key, isRead); err != nil {
				t.Error(err)
			}
			mu.Lock()
			defer mu.Unlock()
			switch took := time.Since(began); {
			case i < operations/5:
			case isRead:
				r.reads = append(r.reads, took)
			default:
				r.writes = append(r.writes, took)
			}
		})
	}
	wg.Wait()
	return r
}

func call(ctx context.Context, client kv.KVClient, key string, isRead bool) (err error) {
	if isRead {
		_, err = client.Get(ctx, &kv.GetRequest{Key: key})
	} else {
		_, err = client.Put(ctx, &kv.Record{Key: key})
	}
	return err
}

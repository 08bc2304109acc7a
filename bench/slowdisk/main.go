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
// highest, and the p99 of a write with one distant backup. The standard error has the figures of
// every scenario.
//
// With -stragglers the disks are steady, one backup or the primary is distant or stalls, and
// Understudy has quorum commit. That is the first part of make bench NAME=stragglers.
package main

import (
	"context"
	"flag"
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
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

const (
	diskRate = 1000 // operations per second while the disks are slow
	records  = 100_000
	syncTime = time.Millisecond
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

var stragglers = flag.Bool("stragglers", false, "measure slow replicas instead of slow disks")

// Package synctest needs a test, so the command runs as one. It exits before PASS is printed.
func main() {
	testing.Main(nil, []testing.InternalTest{{Name: "slowdisk", F: func(t *testing.T) {
		var figures string
		if *stragglers {
			figures = compareStragglers(t) + compareSlowPrimaries(t)
		} else {
			figures = compareSlowDisks(t) + compareDistantBackup(t)
		}

		if !t.Failed() {
			fmt.Print(figures)
			os.Exit(0)
		}
	}}}, nil, nil)
}

// compareSlowDisks returns the lines of the standard output.
func compareSlowDisks(t *testing.T) string {
	var worst ratios
	for _, s := range scenarios {
		tr := trial{scenario: s, schedule: brief, rate: diskRate}
		worst.add(tr.measure(t, "understudy", libraryCalls), tr.measure(t, "raft", raftCalls))
	}
	return fmt.Sprintf("slow_disk_write_p99_x_raft=%.2f\nslow_disk_read_p99_x_raft=%.2f\n", worst.write, worst.read)
}

// ratios holds the highest ratios of Understudy's 99th percentiles to Raft's.
type ratios struct{ write, read float64 }

func (r *ratios) add(ours, raft result) {
	r.write = max(r.write, ours.writes.percentile(99)/raft.writes.percentile(99))
	r.read = max(r.read, ours.reads.percentile(99)/raft.reads.percentile(99))
}

type latencies []time.Duration

// percentile returns milliseconds.
func (l latencies) percentile(p int) float64 {
	return slices.Sorted(slices.Values(l))[len(l)*p/100].Seconds() * 1e3
}

type result struct{ reads, writes latencies }

// A schedule divides a trial's load. Only the operations that start after the warm-up are measured.
type schedule struct{ warmUp, duration time.Duration }

var brief = schedule{warmUp: time.Second, duration: 5 * time.Second}

// A trial is one run of a system under load.
type trial struct {
	scenario
	schedule
	rate         int    // operations per second
	fault        fault  // of each group's network; may be nil
	victim       string // the host that the fault slows down
	changesGroup bool   // the fault may cause an eviction or a handover
	quorumCommit bool
}

// A system starts its groups, and returns a client and the network of each group.
type system func(*testing.T, trial) (kv.KVClient, []*simnet.Network)

func (tr trial) measure(t *testing.T, name string, start system) (r result) {
	synctest.Test(t, func(t *testing.T) {
		client, networks := start(t, tr)
		var faults sync.WaitGroup
		defer faults.Wait()
		for _, n := range networks {
			if tr.fault != nil {
				faults.Go(func() { tr.fault(n, tr.victim, tr.duration) })
			}
		}
		r = tr.offerLoad(t, client)
	})
	fmt.Fprintf(os.Stderr, "%-27s %-10s read p50 %5.2f p99 %5.2f ms, write p50 %5.2f p99 %5.2f ms\n", tr.name, name,
		r.reads.percentile(50), r.reads.percentile(99), r.writes.percentile(50), r.writes.percentile(99))
	return r
}

// offerLoad starts operations in an open loop.
func (tr trial) offerLoad(t *testing.T, client kv.KVClient) (r result) {
	operations := int(tr.duration.Seconds()) * tr.rate
	loadBegan := time.Now()
	interval := time.Second / time.Duration(tr.rate)
	random := rand.New(rand.NewSource(1))
	keys := generator.NewScrambledZipfian(0, records-1, generator.ZipfianConstant)
	var mu sync.Mutex
	var wg sync.WaitGroup
	for range operations {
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
			case began.Sub(loadBegan) < tr.warmUp:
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

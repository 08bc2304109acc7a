// Command stragglers compares the latency of Understudy and hashicorp/raft when one replica is
// slow. It is the first part of make bench NAME=stragglers.
//
//	go -C bench run ./stragglers
//
// It runs in fake time, where each of three replicas has a disk of its own and CPU time is free, so
// the load of the machine does not affect the result. A hop takes 200 to 300 µs and a sync 1 ms.
// The load is YCSB's workload A. Both systems serve gRPC over the same links.
//
// The standard output has the name=value lines of workload.Stragglers. The standard error has
// the latencies of every trial.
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
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

const (
	records  = 100_000
	syncTime = time.Millisecond
)

// Package synctest needs a test, so the command runs as one. It exits before PASS is printed.
func main() {
	testing.Main(nil, []testing.InternalTest{{Name: "stragglers", F: func(t *testing.T) {
		compareSlowBackups(t)
		compareSlowPrimaries(t)
		compareSlowDisks(t)

		if !t.Failed() {
			os.Exit(0)
		}
	}}}, nil, nil)
}

// compareSlowDisks prints the figures of a slow disk, at a backup and at the primary.
func compareSlowDisks(t *testing.T) {
	// At a higher rate, Raft's reads fill a channel while its leader syncs. A goroutine then waits
	// for a mutex whose holder waits for that sync, and fake time does not advance past a mutex.
	const rate = 50
	long := schedule{warmUp: time.Second, duration: 30 * time.Second}

	for _, at := range []struct{ role, host string }{{"backup", straggler}, {"primary", firstPrimary}} {
		tr := trial{name: at.role + "_slow_disk", schedule: long, rate: rate, victim: at.host,
			slowSync: 50 * time.Millisecond, quorumCommit: true}
		tr.printWrites(t, tr.measure(t, "library", libraryCalls), tr.measure(t, "raft", raftCalls))
	}
}

// printWrites prints the p99 of a write in each system, under the trial's name. It also measures a
// group without quorum commit, because that is the default.
func (tr trial) printWrites(t *testing.T, quorum, raft result) {
	tr.quorumCommit = false
	byDefault := tr.measure(t, "default", libraryCalls)

	fmt.Printf("%s_p99_ms=%.2f\n", tr.name, byDefault.writes.percentile(99))
	fmt.Printf("quorum_%s_p99_ms=%.2f\n", tr.name, quorum.writes.percentile(99))
	fmt.Printf("raft_%s_p99_ms=%.2f\n", tr.name, raft.writes.percentile(99))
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
	name string
	schedule
	rate         int           // operations per second
	victim       string        // the host that is slow
	fault        fault         // of each group's network; may be nil
	slowSync     time.Duration // of the victim's disk; 0 for a healthy one
	changesGroup bool          // the fault may cause an eviction or a handover
	quorumCommit bool
}

// syncTimeAt returns the duration of a sync on a replica's disk.
func (tr trial) syncTimeAt(host string) time.Duration {
	if host == tr.victim {
		return max(syncTime, tr.slowSync)
	}
	return syncTime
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
	fmt.Fprintf(os.Stderr, "%-21s %3d/s %-10s read p50 %5.2f p99 %5.2f ms, write p50 %5.2f p99 %5.2f ms\n",
		tr.name, tr.rate, name,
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

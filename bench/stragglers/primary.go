package main

import (
	"fmt"
	"math"
	"os"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/bench/kv"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

const (
	slowPrimaryRate = 100 // operations per second
	pollInterval    = 100 * time.Millisecond

	never = time.Duration(math.MaxInt64) // the time until a handover that has not happened
)

// settled leaves a group the time to hand over before its latency is measured.
var settled = schedule{warmUp: 40 * time.Second, duration: time.Minute}

// compareSlowPrimaries prints the figures of each fault, and then the worst ones.
func compareSlowPrimaries(t *testing.T) {
	var worst ratios
	var latest time.Duration
	for _, f := range slowdowns {
		tr := trial{name: "primary_" + f.name, schedule: settled, rate: slowPrimaryRate, victim: firstPrimary,
			fault: f.fault, changesGroup: true, quorumCommit: true}

		raft := tr.measure(t, "raft", raftCalls)
		library, libraryHandover := tr.measureHandover(t, "library", dialLibrary)
		stock, stockHandover := tr.measureHandover(t, "stock", dialHealthyBackup)
		tr.printWrites(t, library, raft)

		worst.add(library, raft)
		worst.add(stock, raft)
		latest = max(latest, libraryHandover, stockHandover)
	}

	fmt.Printf("slow_primary_write_p99_x_raft=%.2f\n", worst.write)
	fmt.Printf("slow_primary_handover_s=%s\n", formatSeconds(latest))
}

func formatSeconds(d time.Duration) string {
	if d == never {
		return "never"
	}
	return fmt.Sprintf("%.1f", d.Seconds())
}

// A dialer connects a client to a group.
type dialer func(*understudytest.Cluster) kv.KVClient

func dialLibrary(c *understudytest.Cluster) kv.KVClient { return kv.NewKVClient(c.Dial(client)) }

// dialHealthyBackup connects a stock client. One that entered at the slow replica would stay slow
// after a handover, because all its calls would still pass through that replica.
func dialHealthyBackup(c *understudytest.Cluster) kv.KVClient {
	return kv.NewKVClient(c.DialStock(client, []int{1}))
}

// measureHandover is like measure, and also returns the time until the primary was replaced.
func (tr trial) measureHandover(t *testing.T, name string, dial dialer) (result, time.Duration) {
	handover := never
	r := tr.measure(t, name, func(t *testing.T, tr trial) (kv.KVClient, []*simnet.Network) {
		c := startUnderstudy(t, tr, tableService{}, withStockClients)
		if primary := replicas[c.Primary()]; primary != tr.victim {
			t.Fatalf("the first primary is %s, so the fault at %s would slow a backup", primary, tr.victim)
		}

		done := make(chan struct{})
		t.Cleanup(func() { <-done })
		go func() {
			defer close(done)
			handover = awaitHandover(c, tr.duration)
		}()
		return dial(c), []*simnet.Network{c.Network()}
	})

	fmt.Fprintf(os.Stderr, "%-27s %-10s seconds until the handover: %s\n", tr.name, name, formatSeconds(handover))
	return r, handover
}

// awaitHandover returns the time until one of the first backups is the primary, or never if the
// limit passes first.
func awaitHandover(c *understudytest.Cluster, limit time.Duration) time.Duration {
	for began := time.Now(); time.Since(began) < limit; time.Sleep(pollInterval) {
		for i := 1; i < len(replicas); i++ {
			if c.Replica(i).Status().Role == replica.RolePrimary {
				return time.Since(began)
			}
		}
	}
	return never
}

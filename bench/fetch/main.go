// Command fetch measures the throughput of a handler that asks another system before it updates a
// row. It is the part fetch of make bench NAME=ordinary.
//
//	go -C bench run ./fetch
//
// It runs in fake time, where CPU time is free, so the load of the machine does not affect the
// result. Three replicas without journals serve 64 callers at the level Stable, and the other
// system answers in 20 ms. No design can therefore exceed 3,200 calls a second.
//
// The standard output has the name=value lines of workload.Ordinary.
package main

import (
	"context"
	"fmt"
	"os"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

const (
	callers   = 64
	quoteTime = 20 * time.Millisecond
	duration  = 2 * time.Second // of the load; the calls in progress then finish
)

// Package synctest needs a test, so the command runs as one. It exits before PASS is printed.
func main() {
	// The nil arguments are the matcher of -test.run, the benchmarks and the examples.
	testing.Main(nil, []testing.InternalTest{{Name: "fetch", F: func(t *testing.T) {
		// All calls update one row. With oneKey, the method declares that row's key as its lock.
		// The cases one_row declare no key.
		oneKey := replica.WithKey(counter.Counter_Add_FullMethodName, "key")
		measure(t, "fetch_one_row", service{usesFetch: true})
		measure(t, "fetch_one_key", service{usesFetch: true}, oneKey)
		measure(t, "plain_one_row", service{})
		measure(t, "plain_one_key", service{}, oneKey)

		if !t.Failed() {
			os.Exit(0)
		}
	}}}, nil, nil)
}

var totals = understudy.NewTable[*counter.AddReply]("totals")

// service adds a quoted price to a total.
type service struct {
	counter.UnimplementedCounterServer
	usesFetch bool
}

// quote stands for a call to another system, which takes quoteTime.
func quote(context.Context) (int64, error) {
	time.Sleep(quoteTime)
	return 1, nil
}

// price calls quote, within understudy.Fetch if s uses that.
func (s service) price(ctx context.Context) (int64, error) {
	if s.usesFetch {
		// Fetch releases the call's locks while quote runs, so that other calls can proceed.
		return understudy.Fetch(ctx, quote)
	}
	return quote(ctx)
}

// Add implements counter.CounterServer. It adds the request's delta, times a quoted price, to a
// total.
func (s service) Add(ctx context.Context, req *counter.AddRequest) (*counter.AddReply, error) {
	price, err := s.price(ctx)
	if err != nil {
		return nil, err
	}

	// Get returns an empty message if the row does not exist yet.
	total, _ := totals.Get(ctx, understudy.Key(req.GetKey()))
	total.Value += req.GetDelta() * price
	totals.Put(ctx, understudy.Key(req.GetKey()), total)
	return total, nil
}

// measure prints the calls per second of s. It fails the test if a call fails or an update is lost.
func measure(t *testing.T, name string, s service, opts ...replica.Option) {
	synctest.Test(t, func(t *testing.T) {
		register := func(r grpc.ServiceRegistrar) { counter.RegisterCounterServer(r, s) }
		// Start three replicas in this process. Fetch requires ordinary handlers, which run only at
		// the primary. At the level Stable, a reply waits until the backups have the call.
		c := understudytest.New(t, 3, register, understudytest.Tables(totals), understudytest.OrdinaryHandlers(),
			understudytest.Level(understudy.Stable), understudytest.ReplicaOptions(opts...))
		// "client" names the caller's host in the simulated network.
		client := counter.NewCounterClient(c.Dial("client"))
		add := func(delta int64) int64 {
			total, err := client.Add(t.Context(), &counter.AddRequest{Key: "tenant", Delta: delta})
			if err != nil {
				t.Error(err)
			}
			return total.GetValue()
		}
		// A client's first call also sets up its session with the group, so do not measure it.
		add(0)

		var calls atomic.Int64
		var wg sync.WaitGroup
		began := time.Now()
		for range callers {
			wg.Go(func() {
				for time.Since(began) < duration && !t.Failed() {
					add(1)
					calls.Add(1)
				}
			})
		}
		wg.Wait()
		took := time.Since(began)

		if total := add(0); total != calls.Load() {
			t.Errorf("%s: the total is %d after %d calls", name, total, calls.Load())
		}
		fmt.Printf("%s_calls_per_s=%.0f\n", name, float64(calls.Load())/took.Seconds())
	})
}

package client

import (
	"context"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/system"
)

// arrivals returns the sorted start times of rate*d calls. They are independent and uniform, which
// is a Poisson process with a given count. A random count would add noise to the cost per call,
// because a part of the cost does not depend on the load.
func arrivals(rate float64, d time.Duration) []time.Duration {
	times := make([]time.Duration, max(1, int(rate*d.Seconds())))
	for i := range times {
		times[i] = rand.N(d)
	}
	slices.Sort(times)
	return times
}

// runAtRate starts calls at random times for d, whether or not earlier ones have ended. Any failed
// call aborts the run. A latency counts from the actual start, which omits the error of the timer.
func (l *load) runAtRate(ctx context.Context, rate float64, d time.Duration) (control.LoadReport, error) {
	l.grow(1)
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	times := arrivals(rate, d)
	r := control.LoadReport{Calls: len(times), Latencies: make([]time.Duration, len(times))}
	var calls sync.WaitGroup
	began := time.Now()
	for i, at := range times {
		time.Sleep(time.Until(began.Add(at)))
		client, request := l.next(l.callers[0], 1)
		r.Sum += request.GetDelta()
		calls.Go(func() {
			started := time.Now()
			if err := l.add(ctx, client, request); err != nil {
				cancel(err)
			}
			r.Latencies[i] = time.Since(started)
		})
	}
	time.Sleep(time.Until(began.Add(d)))
	calls.Wait()
	r.Elapsed = time.Since(began)
	slices.Sort(r.Latencies)
	r.P50 = stats.Quantile(r.Latencies, 0.50)
	r.P99 = stats.Quantile(r.Latencies, 0.99)
	r.Max = stats.Quantile(r.Latencies, 1)
	return r, context.Cause(ctx)
}

// offer applies o, and waits for all of its calls.
func (l *load) offer(ctx context.Context, o control.OpenLoad) (r control.OpenReport) {
	var principals sync.WaitGroup
	principals.Go(func() { r.Main = l.offerAs(ctx, "main", l.clients[0], o.Rate, o) })
	if o.QuietRate > 0 {
		principals.Go(func() { r.Quiet = l.offerAs(ctx, "quiet", l.clients[1], o.QuietRate, o) })
	}
	principals.Wait()
	return r
}

// offerAs counts each deadline from the scheduled arrival, so a delay does not ease the load.
func (l *load) offerAs(
	ctx context.Context, principal string, client counter.CounterClient, rate float64, open control.OpenLoad,
) (o control.Outcomes) {
	var mu sync.Mutex
	var calls sync.WaitGroup
	ctx = metadata.AppendToOutgoingContext(ctx, system.PrincipalKey, principal)
	end := time.Now().Add(open.For)
	for at := time.Now(); at.Before(end); at = at.Add(time.Duration(rand.ExpFloat64() / rate * float64(time.Second))) {
		time.Sleep(time.Until(at))
		arrival := at
		calls.Go(func() {
			ctx, cancel := context.WithDeadline(ctx, arrival.Add(open.Timeout))
			defer cancel()
			_, err := client.Add(ctx,
				&counter.AddRequest{Key: l.keyOf(rand.IntN(system.Keys)), Delta: 1, Padding: l.padding})
			now := time.Now()
			mu.Lock()
			defer mu.Unlock()
			o.Offered++
			if status.Code(err) == codes.ResourceExhausted {
				o.Rejected++
			} else if err == nil {
				o.Succeeded, o.Slowest = o.Succeeded+1, max(o.Slowest, now.Sub(arrival))
			}
			if err == nil && now.Before(end) {
				o.InTime++
			}
		})
	}
	calls.Wait()
	return o
}

// keyOf returns the key with index n, unless the workload has only one.
func (l *load) keyOf(n int) string {
	if l.hotKey {
		n = 0
	}
	return system.KeyNames[n]
}

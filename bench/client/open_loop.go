package client

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/bench/system"
)

// offer applies o, and waits for all of its calls.
func (l *load) offer(ctx context.Context, o control.OpenLoad) (r control.OpenReport) {
	var principals sync.WaitGroup
	principals.Go(func() { r.Main = l.offerAs(ctx, "main", l.clients[0], o.Rate, o.For) })
	if o.QuietRate > 0 {
		principals.Go(func() { r.Quiet = l.offerAs(ctx, "quiet", l.clients[1], o.QuietRate, o.For) })
	}
	principals.Wait()
	return r
}

// offerAs counts each deadline from the scheduled arrival, so a delay does not ease the load.
func (l *load) offerAs(
	ctx context.Context, principal string, client counter.CounterClient, rate float64, d time.Duration,
) (o control.Outcomes) {
	var mu sync.Mutex
	var calls sync.WaitGroup
	ctx, end := metadata.AppendToOutgoingContext(ctx, system.PrincipalKey, principal), time.Now().Add(d)
	for at := time.Now(); at.Before(end); at = at.Add(time.Duration(rand.ExpFloat64() / rate * float64(time.Second))) {
		time.Sleep(time.Until(at))
		arrival := at
		calls.Go(func() {
			ctx, cancel := context.WithDeadline(ctx, arrival.Add(l.deadline))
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

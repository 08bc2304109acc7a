package main

import (
	"context"
	"crypto/sha256"
	"math/rand/v2"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/transport"
)

const (
	hotKeyTime    = 5 * time.Millisecond
	hashesPerCall = 30_000 // a few milliseconds
	principalKey  = "user"
)

// work is the part of a handler that limits the capacity in the overload subcommand.
func (a *adder) work() {
	if a.hotKey {
		a.hotKeyMu.Lock() // plain gRPC has no other lock
		defer a.hotKeyMu.Unlock()
		time.Sleep(hotKeyTime)
	}
	if a.hashes {
		var sum [sha256.Size]byte
		for range hashesPerCall {
			sum = sha256.Sum256(sum[:])
		}
	}
}

func principalOf(ctx context.Context) string {
	return strings.Join(metadata.ValueFromIncomingContext(ctx, principalKey), "")
}

var declarePrincipal = transport.WithPrincipal(func(ctx context.Context) string {
	md, _ := metadata.FromOutgoingContext(ctx)
	return strings.Join(md[principalKey], "")
})

// openLoad describes calls that arrive at random times, whether or not earlier ones have ended.
type openLoad struct {
	Rate, QuietRate float64 // calls per second of two principals
	For             time.Duration
}

// openReport holds the outcomes of an openLoad.
type openReport struct{ Main, Quiet outcomes }

// outcomes counts the calls of one principal.
type outcomes struct {
	Offered, Succeeded, Rejected int
	InTime                       int           // succeeded before the load ended
	Slowest                      time.Duration // of the successes
}

// offer applies o, and waits for all of its calls.
func (l *load) offer(ctx context.Context, o openLoad) (r openReport) {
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
) (o outcomes) {
	var mu sync.Mutex
	var calls sync.WaitGroup
	ctx, end := metadata.AppendToOutgoingContext(ctx, principalKey, principal), time.Now().Add(d)
	for at := time.Now(); at.Before(end); at = at.Add(time.Duration(rand.ExpFloat64() / rate * float64(time.Second))) {
		time.Sleep(time.Until(at))
		arrival := at
		calls.Go(func() {
			ctx, cancel := context.WithDeadline(ctx, arrival.Add(l.deadline))
			defer cancel()
			_, err := client.Add(ctx, &counter.AddRequest{Key: l.keyOf(rand.IntN(keys)), Delta: 1, Padding: l.padding})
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
	return keyNames[n]
}

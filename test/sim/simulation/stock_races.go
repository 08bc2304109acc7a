package simulation

import (
	"context"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
)

// In a race, writes to different keys run at the same time, and each replica finishes them in its
// own order. Stock clients read all keys meanwhile, through every replica. If two reads saw the
// orders of different replicas, checkConflictOrder finds a cycle.
const (
	racesPerRun  = 4
	readsPerRace = 12
	raceTime     = 30 * time.Millisecond // the longest delay of a write

	tokenHeader = "token"
)

// hasRaces reports whether p has a stock client and a read of several keys.
func (p Plan) hasRaces() bool {
	return p.Stock && p.Keys != nil && p.ReadPct > 0 && p.Workload == "bank" && p.Shards == nil
}

type tokenKey struct{}

// authenticateToken is a server interceptor that turns a call's token into a context value.
func authenticateToken(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	if token := metadata.ValueFromIncomingContext(ctx, tokenHeader); len(token) > 0 {
		ctx = context.WithValue(ctx, tokenKey{}, token[0])
	}
	return next(ctx, req)
}

// sendToken is a client interceptor that adds a token to each call.
func sendToken(
	ctx context.Context, method string, in, out any, cc *grpc.ClientConn, invoke grpc.UnaryInvoker,
	opts ...grpc.CallOption,
) error {
	return invoke(metadata.AppendToOutgoingContext(ctx, tokenHeader, "secret"), method, in, out, cc, opts...)
}

// runRaces runs racesPerRun races, or fewer if stop is closed.
func (r *run) runRaces(stop <-chan struct{}) {
	d := newRNG(r.plan.Seed, 2905)
	anonymous := r.dialStock(d)
	defer anonymous.Close()

	var conns []*grpc.ClientConn
	for i := range r.plan.Replicas {
		addresses := []int{i, (i + 1) % r.plan.Replicas}
		conn := r.cluster.DialStock(stockHost, addresses, r.dialOptions()[0], grpc.WithUnaryInterceptor(sendToken))
		defer conn.Close()
		conns = append(conns, conn, anonymous)
	}

	for k := range racesPerRun {
		select {
		case <-stop:
			return
		case <-time.After(d.between(0, time.Millisecond+r.plan.Load/racesPerRun)):
		}
		r.race(d, conns, fmt.Sprint("race", k))
	}
}

// race makes the calls of one race, whose IDs begin with name, and waits for them.
func (r *run) race(d rng, conns []*grpc.ClientConn, name string) {
	var calls sync.WaitGroup
	start := func(request Request, within time.Duration) {
		own := newRNG(r.plan.Seed, d.Uint64())
		calls.Go(func() {
			time.Sleep(own.between(0, within))
			r.callStock(oneOf(own, conns...), Call{Request: request}, own)
		})
	}

	for cell := range len(Cells{}) {
		// An ordered read appends to the cell's ledger, and keeps the bank's total.
		write := Request{ID: fmt.Sprint(name, ".write", cell), Op: "read", Cell: cell}
		write.Variant = Variant{Method: keyedDo, Delay: raceTime}
		start(write, raceTime/2)
	}
	for i := range readsPerRace {
		start(r.plan.read(d, fmt.Sprint(name, ".read", i)), raceTime)
	}
	calls.Wait()
}

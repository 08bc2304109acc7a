package election

import (
	"cmp"
	"context"
	"errors"
	"io"
	"sync/atomic"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/understudy-rpc/understudy/internal/backoff"
)

// An etcd client spreads requests round-robin, so a hung member stalls a share of them for at least
// the 12 s that keepalive needs to notice. Slow requests are therefore hedged, with exponential
// backoff to avoid overloading etcd. Earlier attempts keep running in case etcd is merely slow.
//
// Every hedge sends two attempts at once, so that one reaches another member. Concurrent requests
// advance the round-robin too, so single attempts can all reach the hung member, until a lease
// expires.
const (
	// hedgeDelay is the shortest wait before the first hedge. It is jittered and doubles each time.
	hedgeDelay = 100 * time.Millisecond
	// attemptTimeout bounds each attempt, except the first if the caller has a deadline. It thereby
	// limits a request to about 15 attempts in flight.
	attemptTimeout = 5 * time.Second
)

// A latencyEstimate tracks how long successful attempts take. A hung member does not raise it, but
// an overloaded etcd does, and hedging would then multiply the load. The zero value is ready to
// use. It is safe for concurrent use, but may then lose an observation.
type latencyEstimate struct{ nanos atomic.Int64 }

// observe at most doubles the estimate and lowers it at once, so that one election in etcd does
// not delay later hedges.
func (l *latencyEstimate) observe(took time.Duration) {
	l.nanos.Store(int64(min(took, l.hedgeDelay())))
}

// hedgeDelay returns the wait before the first hedge.
func (l *latencyEstimate) hedgeDelay() time.Duration {
	return max(hedgeDelay, 2*time.Duration(l.nanos.Load()))
}

// attemptOutcome classifies the result of one attempt.
type attemptOutcome int

const (
	attemptSucceeded    attemptOutcome = iota
	attemptRejected                    // a retry would fail too
	attemptInconclusive                // another attempt may succeed
)

// attemptCounts summarizes the attempts of a hedged request.
type attemptCounts struct {
	started, rejected int
}

// hedge sends staggered attempts of request and returns the first success. Otherwise it returns the
// last failure once no attempt is in flight, the other attempts are overdue after a rejection, or
// ctx is done.
//
// The etcd client spreads requests round-robin, so another attempt avoids a member that hangs.
// Earlier attempts keep running, in case etcd is merely slow. A hedge that is due is skipped if
// mayHedge, which runs in the caller's goroutine, returns false.
func hedge[T any](
	ctx context.Context, latency *latencyEstimate, mayHedge func() bool,
	request func(context.Context) (T, error), classify func(T, error) attemptOutcome,
) (resp T, counts attemptCounts, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	type result struct {
		resp      T
		err       error
		took      time.Duration
		abandoned bool // timed out by hedge itself
	}
	results := make(chan result)
	returned := make(chan struct{})
	defer close(returned)

	outstanding := 0
	limit := attemptTimeout       // of the next attempt
	delay := latency.hedgeDelay() // until further attempts start
	if deadline, ok := ctx.Deadline(); ok {
		// Let the first attempt run until the deadline. Hedge within a third of that time, even if
		// etcd was slower recently.
		limit = max(attemptTimeout, time.Until(deadline))
		delay = max(hedgeDelay, min(delay, time.Until(deadline)/3)) // the estimate may be outdated
	}

	startAttempt := func() {
		attemptCtx, abandon := context.WithTimeout(ctx, limit)
		limit = attemptTimeout // for all but the first
		outstanding++
		counts.started++
		go func() {
			defer abandon()
			var resp T
			start := time.Now()
			err := skipLearners(func() (err error) {
				resp, err = request(attemptCtx)
				return err
			})
			select {
			case results <- result{resp, err, time.Since(start), attemptCtx.Err() != nil && ctx.Err() == nil}:
			case <-returned:
			}
		}()
	}

	startAttempt()
	timer := time.NewTimer(backoff.Jitter(delay))
	defer timer.Stop()
	for {
		var done <-chan struct{} // nil while attempts are in flight: they fail on their own when ctx is done
		if outstanding == 0 {
			done = ctx.Done()
		}
		select {
		case <-done:
			return resp, counts, cmp.Or(err, ctx.Err())
		case r := <-results:
			outstanding--
			v := classify(r.resp, r.err)
			if v == attemptSucceeded {
				latency.observe(r.took)
				return r.resp, counts, r.err
			}
			// This attempt has only reached its own time limit, which is not a failure of the
			// request. Wait for another one, which the timer starts if none is in flight.
			if r.abandoned {
				continue
			}

			resp = r.resp
			err = r.err
			if v == attemptRejected {
				// A new attempt would be rejected too. Wait briefly for those in flight, because
				// one of them may have succeeded.
				counts.rejected++
				timer.Reset(r.took + hedgeDelay)
			}
			if outstanding == 0 {
				return resp, counts, err
			}
		case <-timer.C:
			if counts.rejected > 0 { // that brief wait is over
				return resp, counts, err
			}

			// A skipped hedge adds no load, so a backoff would only prolong the stall.
			if !mayHedge() {
				timer.Reset(backoff.Jitter(delay))
				continue
			}

			// Start two, so that one reaches another member. Other requests advance the round-robin
			// too, so single attempts could all reach the hung one.
			startAttempt()
			startAttempt()
			// Double the delay up to a second, but keep a longer one that the estimate has chosen.
			delay = max(delay, min(2*delay, time.Second))
			timer.Reset(backoff.Jitter(delay))
		}
	}
}

func alwaysHedge() bool { return true }

// maxLearnerRetries limits the immediate retries of a request that keeps reaching a learner.
const maxLearnerRetries = 16

// skipLearners repeats request at once if an etcd learner rejects it, so that round-robin selects
// another member. clientv3 does that only for unary requests, and only for the status code of
// recent etcd versions.
func skipLearners(request func() error) error {
	learner := rpctypes.ErrorDesc(rpctypes.ErrGRPCNotSupportedForLearner)
	for retries := 0; ; retries++ {
		if err := request(); err == nil || rpctypes.ErrorDesc(err) != learner || retries == maxLearnerRetries {
			return err
		}
	}
}

// hedgeIdempotent hedges a request that is safe to repeat.
func hedgeIdempotent[T any](ctx context.Context, e *etcd, request func(context.Context) (T, error)) (T, error) {
	resp, _, err := hedge(ctx, &e.latency, alwaysHedge, request, classifyIdempotent)
	return resp, err
}

func classifyIdempotent[T any](_ T, err error) attemptOutcome {
	switch {
	case err == nil:
		return attemptSucceeded
	case isRejected(err):
		return attemptRejected
	default:
		return attemptInconclusive
	}
}

// get performs a linearizable read.
func (e *etcd) get(ctx context.Context, key string, opts ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	return hedgeIdempotent(ctx, e, func(ctx context.Context) (*clientv3.GetResponse, error) {
		return e.client().Get(ctx, key, opts...)
	})
}

// grant creates a lease. Extra leases created by hedged attempts are left to expire.
func (e *etcd) grant(ctx context.Context) (*clientv3.LeaseGrantResponse, error) {
	return hedgeIdempotent(ctx, e, func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) {
		return e.client().Grant(ctx, int64(e.ttl/time.Second))
	})
}

func (e *etcd) revoke(ctx context.Context, id clientv3.LeaseID) error {
	_, err := hedgeIdempotent(ctx, e, func(ctx context.Context) (*clientv3.LeaseRevokeResponse, error) {
		return e.client().Revoke(ctx, id)
	})
	return err
}

// renew extends a lease by one TTL. It avoids clientv3's KeepAlive, which pins all leases to one
// member, and KeepAliveOnce, which retries without backoff.
func (e *etcd) renew(ctx context.Context, id clientv3.LeaseID) error {
	leases := pb.NewLeaseClient(e.client().ActiveConnection())
	_, err := hedgeIdempotent(ctx, e, func(ctx context.Context) (*pb.LeaseKeepAliveResponse, error) {
		ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
		defer cancel()
		stream, err := leases.LeaseKeepAlive(ctx)
		if err != nil {
			return nil, clientv3.ContextError(ctx, err)
		}
		if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(id)}); err != nil && !errors.Is(err, io.EOF) {
			return nil, clientv3.ContextError(ctx, err)
		}
		resp, err := stream.Recv() // also returns the cause of io.EOF
		switch {
		case err != nil:
			return nil, clientv3.ContextError(ctx, err)
		case resp.TTL <= 0:
			return nil, rpctypes.ErrLeaseNotFound
		}
		return resp, nil
	})
	return err
}

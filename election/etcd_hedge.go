package election

import (
	"cmp"
	"context"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
)

// An etcd client gives its requests to the members in turn, so one that accepts them and never
// answers (it is stopped, or its disk hangs) takes every second or third request, until its
// connection is given up 12 s later, or for ever. So whatever is asked is asked again when it isn't
// answered soon: twice, so that not both are the one member's. Later repetitions are single, each
// after about twice as long as the one before, so that a store which is slow for all isn't given
// much more to do. The requests before stay outstanding: a store that is slow gives no fewer
// answers by that.
const (
	// askAgain is how long the first request may take before others are made; these may take twice
	// as long, and so on. Each pause is jittered, so that those who were held up together don't
	// come back together.
	hedgeDelay = 100 * time.Millisecond
	// askLimit ends each request, except the first one of a caller that has a deadline.
	attemptTimeout = 5 * time.Second
	// askMost bounds the requests that are outstanding for one question; beyond, the oldest are
	// given up.
	maxAttemptsInFlight = 7
)

// verdict says what an answer is worth.
type attemptOutcome int

const (
	attemptSucceeded    attemptOutcome = iota // it is what was asked for
	attemptRejected                           // it isn't, and no other request would have a better one
	attemptInconclusive                       // another request may
)

// asked is how a question ended.
type attemptCounts struct {
	started, rejected int // requests, and those of them that have ended as final
}

// ask makes a request until an answer settles it, and returns that one; else the last one, when no
// request is outstanding, or some have had their time since one was final. Requests end with ctx,
// and so does ask.
func hedge[T any](
	ctx context.Context, request func(context.Context) (T, error), classify func(T, error) attemptOutcome,
) (resp T, counts attemptCounts, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	type result struct {
		resp      T
		err       error
		id        int  // the how-manieth request
		abandoned bool // by this function
	}
	results, returned := make(chan result), make(chan struct{})
	defer close(returned)
	outstanding := map[int]context.CancelFunc{}
	oldest, limit := 0, attemptTimeout
	if deadline, ok := ctx.Deadline(); ok { // keep the first request: the store may only be slow
		oldest, limit = 1, max(attemptTimeout, time.Until(deadline))
	}
	startAttempt := func() {
		for ; len(outstanding) >= maxAttemptsInFlight; oldest++ {
			if abandon := outstanding[oldest]; abandon != nil {
				abandon()
				delete(outstanding, oldest)
			}
		}
		attemptCtx, abandon := context.WithTimeout(ctx, limit)
		limit = attemptTimeout
		id := counts.started
		outstanding[id] = abandon
		counts.started++
		go func() {
			defer abandon()
			resp, err := request(attemptCtx)
			select {
			case results <- result{resp, err, id, attemptCtx.Err() != nil && ctx.Err() == nil}:
			case <-returned:
			}
		}()
	}
	startAttempt()
	delay := hedgeDelay
	timer := time.NewTimer(jitter(delay))
	defer timer.Stop()
	for {
		var done <-chan struct{} // of ctx, when no request tells its end
		if len(outstanding) == 0 {
			done = ctx.Done()
		}
		select {
		case <-done:
			return resp, counts, cmp.Or(err, ctx.Err())
		case r := <-results:
			delete(outstanding, r.id)
			v := classify(r.resp, r.err)
			if v == attemptSucceeded {
				return r.resp, counts, r.err
			}
			if r.abandoned { // it says nothing, and others will be asked
				continue
			}
			resp, err = r.resp, r.err
			if v == attemptRejected {
				counts.rejected++
				timer.Reset(hedgeDelay)
			}
			if len(outstanding) == 0 {
				return resp, counts, err
			}
		case <-timer.C:
			if counts.rejected > 0 {
				return resp, counts, err
			}
			if counts.started == 1 {
				startAttempt()
			}
			startAttempt()
			delay = min(2*delay, time.Second)
			timer.Reset(jitter(delay))
		}
	}
}

// fetch asks for what a repetition doesn't change.
func hedgeIdempotent[T any](ctx context.Context, request func(context.Context) (T, error)) (T, error) {
	resp, _, err := hedge(ctx, request, func(_ T, err error) attemptOutcome {
		switch {
		case err == nil:
			return attemptSucceeded
		case isRejected(err):
			return attemptRejected
		default:
			return attemptInconclusive
		}
	})
	return resp, err
}

// get reads keys, linearizably.
func (e *etcd) get(ctx context.Context, key string, opts ...clientv3.OpOption) (*clientv3.GetResponse, error) {
	return hedgeIdempotent(ctx, func(ctx context.Context) (*clientv3.GetResponse, error) {
		return e.client.Get(ctx, key, opts...)
	})
}

// grant makes a lease. One that nobody learns of, since its request was made again, expires by
// itself.
func (e *etcd) grant(ctx context.Context) (*clientv3.LeaseGrantResponse, error) {
	return hedgeIdempotent(ctx, func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) {
		return e.client.Grant(ctx, int64(e.ttl/time.Second))
	})
}

func (e *etcd) revoke(ctx context.Context, id clientv3.LeaseID) error {
	_, err := hedgeIdempotent(ctx, func(ctx context.Context) (*clientv3.LeaseRevokeResponse, error) {
		return e.client.Revoke(ctx, id)
	})
	return err
}

// renew keeps a lease alive for another TTL. The client's own way is one stream for all leases, on
// one member, and its KeepAliveOnce repeats without a pause what no member takes.
func (e *etcd) renew(ctx context.Context, id clientv3.LeaseID) error {
	leases := pb.NewLeaseClient(e.client.ActiveConnection())
	_, err := hedgeIdempotent(ctx, func(ctx context.Context) (*pb.LeaseKeepAliveResponse, error) {
		ctx, cancel := context.WithCancel(clientv3.WithRequireLeader(ctx))
		defer cancel()
		stream, err := leases.LeaseKeepAlive(ctx)
		if err != nil {
			return nil, clientv3.ContextError(ctx, err)
		}
		if err := stream.Send(&pb.LeaseKeepAliveRequest{ID: int64(id)}); err != nil {
			return nil, clientv3.ContextError(ctx, err)
		}
		resp, err := stream.Recv()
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

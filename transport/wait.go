package transport

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/client"
)

var errWaitInterrupted = status.Error(codes.Unavailable,
	"understudy: the waiting call had no effect, and this replica is stopping; retry at another replica")

// retryOnChange repeats a call for as long as its handler returns understudy.RetryOnChange and the
// handler's timeout lasts. err is the result of the first attempt, which has set r.Sleeper.
//
// The timeout ends with a last attempt, because another call may have used the same idempotency
// key meanwhile. Each attempt has a default timeout of its own.
func (c *serviceConn) retryOnChange(ctx context.Context, r *request, multiplex bool, err error) error {
	draining := client.Draining(ctx)
	for began := time.Now(); r.Sleeper != nil; {
		r.stats.end(r.muxReply, nil, err)
		sleeper := r.Sleeper
		deadline := began.Add(r.Sleeper.Timeout)
		r.muxReply = nil
		r.Sleeper = nil
		r.MaybeExecuted = false
		r.Woken = true
		sleeper.Sleep(ctx, deadline, draining)
		select {
		case <-ctx.Done():
			return status.Errorf(status.FromContextError(ctx.Err()).Code(),
				"understudy: %v while the call was waiting for a change; it had no effect", ctx.Err())
		case <-draining:
			return errWaitInterrupted
		default:
		}
		r.MayWait = time.Now().Before(deadline)
		attempt, stop := c.withDefaultTimeout(ctx)
		if err = c.callOwner(attempt, r, multiplex); err != nil {
			err = c.statusOf(attempt, err)
		}
		stop()
	}
	return err
}

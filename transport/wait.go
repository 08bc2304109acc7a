package transport

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/client"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// retryOnChange repeats a call for as long as its handler returns understudy.RetryOnChange and the
// handler's timeout lasts. err is the result of the first attempt, which has set r.Sleeper.
//
// Each attempt that asks the call to wait sets r.Sleeper again. r.MayWait is false for the attempt
// after the timeout, which therefore ends the loop. That last attempt is made because another call
// may have used the same idempotency key meanwhile. Each attempt has a default timeout of its own.
func (c *serviceConn) retryOnChange(ctx context.Context, r *request, multiplex bool, err error) error {
	draining := client.Draining(ctx) // closed when a replica that forwards the call is stopping; else nil
	for began := time.Now(); r.Sleeper != nil; {
		sleeper := r.Sleeper
		deadline := began.Add(r.Sleeper.Timeout)
		r.prepareRepeat(err)

		// Sleep also ends when the primary reports a change that makes another attempt worthwhile.
		sleeper.Sleep(ctx, deadline, draining)
		select {
		case <-ctx.Done():
			return status.Errorf(status.FromContextError(ctx.Err()).Code(),
				"understudy: %v while the call was waiting for a change; it had no effect", ctx.Err())
		case <-draining:
			return wire.ErrWaitInterrupted // Unavailable, so the caller may retry elsewhere
		default:
		}
		r.MayWait = time.Now().Before(deadline)
		err = c.repeat(ctx, r, multiplex)

		// The reply to the last attempt was lost, and the log has only a placeholder for the
		// handler's error. The attempt has had no effect, so repeat it to get the real error.
		for !r.MayWait && errors.Is(err, wire.ErrWaitNotLogged) {
			r.prepareRepeat(err)
			err = c.repeat(ctx, r, multiplex)
		}
	}
	return err
}

// prepareRepeat resets r for another attempt, after one has asked the call to wait for a change.
// That attempt has had no effect, and err is its result for the stats handlers.
func (r *request) prepareRepeat(err error) {
	// muxReply is the reply if the attempt was multiplexed, that is, sent on the session's stream
	// instead of in an RPC. The attempt has no response message to report.
	r.stats.end(r.muxReply, nil, err)
	r.muxReply = nil
	r.Sleeper = nil
	r.MaybeExecuted = false // the reply has ruled out that an earlier attempt took effect

	// An overloaded primary must not shed the next attempt, because that has used up a wake-up that
	// another waiting call could have had.
	r.Woken = true
}

// repeat makes another attempt of a waiting call.
func (c *serviceConn) repeat(ctx context.Context, r *request, multiplex bool) error {
	attempt, stop := c.withDefaultTimeout(ctx)
	defer stop()

	// callOwner sends r to the group that owns its keys. multiplex allows it to use the session's
	// stream instead of an RPC. statusOf converts its error to the application's status.
	if err := c.callOwner(attempt, r, multiplex); err != nil {
		return c.statusOf(attempt, err)
	}
	return nil
}

package client

import (
	"context"
	"time"

	"github.com/understudy-rpc/understudy/internal/backoff"
)

// A Client can retry maxRetryBurst rejected calls at once, and one more for every retryCost calls
// that succeed. Its retries therefore add at most a tenth to the load that a group has accepted.
const (
	maxRetryBurst = 10
	retryCost     = 10
)

// retryBudget limits the retries of calls that a primary has rejected with a pushback. Retries
// after a failure are exempt, because those calls may have been executed. The zero value is full.
type retryBudget struct{ spent int }

func (b *retryBudget) recordSuccess() { b.spent = max(b.spent-1, 0) }

// take reports whether a retry is allowed, and charges it if so.
func (b *retryBudget) take() bool {
	if b.spent+retryCost > maxRetryBurst*retryCost {
		return false
	}
	b.spent += retryCost
	return true
}

// mayResend reports whether the primary has rejected c with a pushback, and the client may send the
// request again as a new call.
//
// A forwarded call returns the pushback to its stock client, which has its own retry policy. The
// seqNum of a call with a ticket cannot change, and its handler holds keys while it waits.
func (c *call) mayResend() bool {
	return c.pushback > 0 && !c.session.client.forwarding && c.SeqNum == 0 && !c.Nested
}

// awaitPushback is called after the primary has rejected c. An overloaded primary names a delay,
// the pushback. awaitPushback waits that long, and reports whether to resend the request.
func (c *call) awaitPushback(ctx context.Context) bool {
	cl := c.session.client
	if !c.mayResend() { // there is no pushback, or the call is forwarded or nested
		return false
	}

	// Jitter keeps the calls that were rejected together from returning together. With Base equal
	// to Max, delays only adds that jitter, from a seed that is specific to this call.
	delays := backoff.Exponential{Base: c.pushback, Max: c.pushback, Seed: jitterSeed(c.session.nonce, c.id())}
	delay := delays.Next() * 5 / 4 // the jitter is ±20%, so this is at least the pushback
	if deadline, ok := ctx.Deadline(); ok && time.Until(deadline) < 3*delay {
		return false // too little time would remain for the retry's wait at the primary
	}

	// Without the budget, retries would multiply the load on an overloaded primary.
	cl.mu.Lock()
	allowed := cl.budget.take()
	cl.mu.Unlock()
	if !allowed {
		return false
	}

	select {
	case <-time.After(delay):
		cl.Counts.Retries.Add(1)
		return true
	case <-ctx.Done():
	case <-cl.ctx.Done(): // the client is closed
	}
	return false
}

// forbidsShedding returns the value of Header.no_shed for the call's next attempt.
func (c *call) forbidsShedding() bool {
	// An earlier attempt may have been ordered, and the caller must learn its result.
	if c.maybeExecuted && !c.isReadOnly() {
		return true
	}

	// A one-way call has no caller to return the error to. A woken call has used up a wake-up that
	// another waiting call could have had.
	return c.OneWay != nil || c.Woken
}

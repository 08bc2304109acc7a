package client

import (
	"context"
	"math"
	"sync"
	"sync/atomic"
	"time"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	// A burst is a series of newly rejected calls that ends with a pause of burstGap. Once it has
	// lasted maxBurst it is an overload, and its further calls do not wait.
	burstGap = time.Second
	maxBurst = 5 * time.Second
	// backlogStallTimeout ends the waits if no call completes. It outlasts a failover.
	backlogStallTimeout = 2500 * time.Millisecond
	// maxBacklogWaits stops the retries of a request that is too large for what other calls free.
	maxBacklogWaits = 16
)

// A backlog holds the calls of a burst that have exceeded their user's share of the primary's
// memory. Each call that completes frees memory, and lets the oldest waiting call retry. Every
// fourth lets a second one retry, so that the calls in flight grow until they fill the share. If
// none is in flight, one call per pushback retries. A backlog is safe for concurrent use.
type backlog struct {
	waiting atomic.Int32
	freed   chan struct{} // unbuffered, so that its receivers form a queue
	probe   chan struct{} // a semaphore for the call that waits only for its pushback

	mu                  sync.Mutex // guards the fields below
	completed           uint
	began, last, stalls time.Time // the burst's first and last rejection, and the end of all waits
}

func newBacklog() *backlog {
	return &backlog{freed: make(chan struct{}), probe: make(chan struct{}, 1)}
}

// ShareBacklog makes cl, which must not be in use yet, queue its calls with those of other.
func (cl *Client) ShareBacklog(other *Client) { cl.backlog = other.backlog }

// recordSuccess lets a rejected call retry, because a completed one has freed memory at the
// primary. Every fourth success releases a second call, so that the concurrency can grow again.
func (b *backlog) recordSuccess() {
	if b.waiting.Load() == 0 {
		return
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.stalls = time.Now().Add(backlogStallTimeout)
	notify(b.freed)
	b.completed++
	if b.completed%4 == 0 {
		notify(b.freed)
	}
}

// join records the first rejection of a call, and reports whether the call may wait.
//
// A pause of burstGap starts a new burst. One that outlasts maxBurst is an overload, in which
// waiting would not help.
func (b *backlog) join() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	now := time.Now()
	if now.Sub(b.last) > burstGap {
		b.began = now
		b.stalls = now.Add(backlogStallTimeout)
	}
	b.last = now
	return now.Sub(b.began) < maxBurst
}

// wait blocks a call that the primary has rejected because its user's other calls hold too much
// memory. It returns true when the call should retry, normally because one of those has completed.
// pushback is the delay that the primary has asked for.
//
// It returns false after the timeout, if ctx or closed is done, or at the time b.stalls, which is
// reached only if calls have stopped completing.
func (b *backlog) wait(ctx context.Context, closed <-chan struct{}, timeout, pushback time.Duration) bool {
	b.waiting.Add(1)
	defer b.waiting.Add(-1)

	var probed <-chan time.Time
	for began := time.Now(); ; {
		b.mu.Lock()
		left := min(time.Until(b.stalls), timeout-time.Since(began))
		b.mu.Unlock()
		if left <= 0 {
			return false
		}

		select {
		case <-b.freed:
			return true
		case b.probe <- struct{}{}:
			// If this client has no call in flight, nothing signals b.freed. The one waiter that
			// holds the semaphore b.probe therefore also retries after its pushback.
			defer func() { <-b.probe }()
			probed = time.After(pushback)
		case <-probed:
			return true
		case <-time.After(left):
			// Check again: a call that has completed meanwhile has postponed b.stalls.
		case <-ctx.Done():
			return false
		case <-closed:
			return false
		}
	}
}

// awaitBacklog is called after the primary has rejected c. If the reason is that the user's calls
// exceed their share of the primary's memory, it waits until another call completes, so that a
// short burst of calls causes no errors. It reports whether to resend the request.
func (c *call) awaitBacklog(ctx context.Context) bool {
	cl := c.session.client

	// c.backlogged counts the call's waits. The limit ends those of a request that never fits.
	mayQueue := c.mayResend() && c.reply.header.RejectReason == pb.RejectReason_REJECT_REASON_SHARE
	if !mayQueue || c.backlogged == maxBacklogWaits {
		return false
	}

	// join fails if new calls have been rejected for seconds on end. That is an overload, in which
	// waiting would not help. A call that has waited before may continue to do so.
	if c.backlogged == 0 && !cl.backlog.join() {
		return false
	}
	c.backlogged++

	// Leave a quarter of the call's remaining time for the retry itself.
	timeout := time.Duration(math.MaxInt64)
	if deadline, ok := ctx.Deadline(); ok {
		timeout = time.Until(deadline) / 4 * 3
	}
	if !cl.backlog.wait(ctx, cl.ctx.Done(), timeout, c.pushback) {
		return false
	}
	cl.Counts.Retries.Add(1)
	return true
}

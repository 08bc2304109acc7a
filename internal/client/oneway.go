package client

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/internal/retry"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

const (
	// maxOneWayCalls and maxOneWayBytes bound the queue, including the calls in flight. An empty
	// queue accepts a call of any size.
	maxOneWayCalls = 8192
	maxOneWayBytes = 16 << 20
	// maxOneWayWindow bounds one-way calls in flight.
	maxOneWayWindow = 512
	// firstSessionTimeout limits how long the first one-way calls wait for the client to connect. A
	// call waits for at most half of its remaining time, and is queued regardless.
	firstSessionTimeout = time.Second
	// executedRetryTimeout limits how long a one-way call that was executed delays the later ones,
	// while the server refuses it the reply. Only the handler's result is still unknown then.
	executedRetryTimeout = 30 * time.Second
	// deniedRetryTimeout replaces it if the rejection's code is not temporary. It lets credentials
	// renew a token. If it were long, the tokens of the queued calls would expire meanwhile.
	deniedRetryTimeout = 100 * time.Millisecond
)

// oneWayQueue holds the one-way calls (¶45) that were accepted and have not finished.
//
// Calls are pipelined. They enter a session in queue order, and each attempt names its predecessor,
// which the primary orders first. A failed attempt cancels the attempts behind it and shrinks the
// window to one call, so an unavailable group receives retries of the oldest call only. Each
// executed call widens the window by one, or fully if it empties the queue.
type oneWayQueue struct {
	admission chan struct{} // semaphore that keeps small calls from starving a large one

	calls    []*OneWay // oldest first
	bytes    int
	window   int           // only calls[:window] may start an attempt
	accepted uint64        // number of the newest call
	progress chan struct{} // closed when a call finishes; nil without a waiter

	lanes     map[int]chan struct{} // OneWay.finished of the newest call in each lane
	exclusive chan struct{}         // likewise for an exclusive call; the calls in lanes are younger

	failed, reported uint64 // failed calls: all of them, and those that Flush has returned
	lastErr          error  // of the most recent failure
	loss             error  // data loss that may include finished calls, until Flush returns it

	// executedRetries limits the retries of calls that were executed. All share it until one gets
	// its reply, because a whole window of them would otherwise delay the queue for hours.
	executedRetries retryTimer

	// expired is the session that just expired with one-way calls pending; nil once the next opens.
	expired *session
}

// A OneWay is an entry of a Client's queue of one-way calls.
type OneWay struct {
	// Size is the number of bytes that the call counts against the queue's limit.
	Size int
	// Send runs once, in its own goroutine. It must pass the entry to Call in Request.OneWay, and
	// then to Finish.
	Send func()
	// Routed is set if the call only holds its place in this queue, and is sent to a shard through
	// another Client. Send must then call AwaitTurn, which orders the calls with the same Lane.
	Routed bool
	Lane   int
	// Exclusive is set if a routed call may belong to any lane, because its slot is unknown.
	Exclusive bool

	previous, finished chan struct{} // closed when the lane's previous call, and this one, finish

	number  uint64
	started bool
	call    *call         // nil until the call enters a session
	wake    chan struct{} // signals that the call may be able to proceed

	retries   retryTimer // limits the retries while the call has not been executed
	rejection error      // of the last attempt that the primary has had no time or space for

	// tried is closed once this call has requested admission to a session. It first waits for
	// predecessorTried, so requests are made in queue order however the goroutines are scheduled.
	tried, predecessorTried chan struct{}
	markTried               func()
}

// AwaitFirstSession gives a new client time to connect before it accepts its first one-way call,
// because Close can deliver only calls that were already sent. It uses at most half of the time
// that ctx has left, and does not wait once a call has been accepted or stop is closed.
func (cl *Client) AwaitFirstSession(ctx context.Context, stop <-chan struct{}) {
	cl.mu.Lock()
	accepted := cl.oneWay.accepted
	begun := cl.session.begun
	cl.mu.Unlock()
	if accepted > 0 {
		return
	}

	timeout := firstSessionTimeout
	if deadline, ok := ctx.Deadline(); ok {
		timeout = min(timeout, time.Until(deadline)/2)
	}

	select {
	case <-begun:
	case <-stop:
	case <-time.After(timeout):
	case <-ctx.Done():
	case <-cl.ctx.Done():
	}
}

// Enqueue appends a one-way call to the queue, and reports whether it started Send at once. It
// blocks while the queue is full. After an error the call is never sent.
func (cl *Client) Enqueue(ctx context.Context, o *OneWay) (started bool, err error) {
	const full = "the queue of one-way calls is full; "
	q := &cl.oneWay

	// One call at a time waits for space, so that small calls cannot starve a large one.
	select {
	case q.admission <- struct{}{}:
		defer func() { <-q.admission }()
	case <-ctx.Done():
		return false, errCanceled(false, full+cl.diagnose())
	}

	cl.mu.Lock()
	defer cl.mu.Unlock()
	fits := cl.awaitOneWay(ctx, func() bool {
		if len(q.calls) == 0 { // a call above the size limit would otherwise wait forever
			return true
		}
		return len(q.calls) < maxOneWayCalls && q.bytes+o.Size <= maxOneWayBytes
	})
	switch {
	case cl.ctx.Err() != nil:
		return false, ErrClosed
	case cl.group.replacedErr != nil:
		return false, cl.group.replacedErr
	case !fits:
		return false, errCanceled(false, full+cl.diagnoseLocked())
	}

	// Each call runs in its own goroutine. Chain them, so that they enter the session in order.
	o.tried = make(chan struct{})
	o.markTried = sync.OnceFunc(func() { close(o.tried) })
	if n := len(q.calls); n > 0 {
		o.predecessorTried = q.calls[n-1].tried
	}
	if o.Routed {
		// The call goes to a shard, and must wait for the previous call of its slot (its lane).
		q.joinLane(o)
	}

	q.accepted++
	o.number = q.accepted
	o.wake = make(chan struct{}, 1)
	q.calls = append(q.calls, o)
	q.bytes += o.Size
	q.resume(len(q.calls) - 1) // starts o.Send, unless too many calls are in flight
	return o.started, nil
}

// Finish removes a one-way call that has ended from the queue, and lets later calls proceed. A
// non-nil err is counted, and reported by Flush. It blocks until a routed call has had its turn.
//
// It also adjusts the send window, which resembles TCP's: only the first q.window calls of the
// queue may be in flight.
func (cl *Client) Finish(o *OneWay, err error) {
	// The next call waits only for o. If o has failed before its turn, that call would overtake the
	// earlier ones.
	if o.Routed {
		cl.AwaitTurn(o, func() {})
	}

	cl.mu.Lock()
	defer cl.mu.Unlock()

	q := &cl.oneWay

	// The next call waits until o has tried to enter a session. Release it if o has failed earlier.
	o.markTried()
	if err != nil {
		q.failed++
		q.lastErr = err
	}

	// An executed call widens the window by one, or fully if it empties the queue. c is nil if o
	// has never entered a session.
	c := o.call
	hasOrderNum := c != nil && c.reply.header != nil && c.reply.header.OrderNum > 0
	if hasOrderNum && !c.reply.isRetryable() {
		q.executedRetries = retryTimer{} // replies arrive again, so restart the time limit for fetching them
		q.window = min(q.window+1, maxOneWayWindow)
		if len(q.calls) == 1 {
			q.window = maxOneWayWindow
		}
	} else if c != nil {
		// The primary may never order o, and the later calls in flight wait for it there. Cancel
		// their attempts so that they retry, and shrink the window to one.
		q.stall(o)
	}

	// Remove o by shifting the earlier calls, which are few, while the later ones may be thousands.
	i := q.index(o)
	if o.Routed {
		q.leaveLane(o)
	}
	copy(q.calls[1:], q.calls[:i])
	q.calls[0] = nil
	q.calls = q.calls[1:]
	q.bytes -= o.Size

	// Wake the call queued behind o, and the one or two that have just entered the send window.
	q.resume(i)
	q.resume(q.window - 2)
	q.resume(q.window - 1)

	// A routed call was sent through a shard's queue, which has its own window. Open this one
	// fully, so that it does not limit the other shards.
	for o.Routed && q.window < maxOneWayWindow {
		q.window++
		q.resume(q.window - 1)
	}

	// Wake Flush, and a call that waits for space in the queue.
	if q.progress != nil {
		close(q.progress)
		q.progress = nil
	}
}

// Flush waits for the one-way calls accepted so far. It returns how many failures no earlier Flush
// had reported, and the most recent error. An error with a count of zero means that ctx ended or
// that the group lost data.
func (cl *Client) Flush(ctx context.Context) (failed int, err error) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	q := &cl.oneWay
	reported := q.reported
	if !cl.drainOneWay(ctx) {
		return 0, errCanceled(true, fmt.Sprintf("%d one-way calls remain queued; %s",
			len(q.calls), cl.diagnoseLocked()))
	}
	failed = int(q.failed - reported)
	q.reported = q.failed
	err = q.loss
	q.loss = nil
	if err == nil && failed > 0 {
		err = q.lastErr
	}
	return failed, err
}

// TakeOneWayLoss returns the DataLoss error that Flush would return, once, without waiting.
func (cl *Client) TakeOneWayLoss() (err error) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	err = cl.oneWay.loss
	cl.oneWay.loss = nil
	return err
}

// Drain waits like Flush, but leaves failures unreported.
func (cl *Client) Drain(ctx context.Context) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	cl.drainOneWay(ctx)
}

// drainOneWay reports whether the calls accepted so far finished before ctx ended.
func (cl *Client) drainOneWay(ctx context.Context) bool {
	q := &cl.oneWay
	last := q.accepted
	return cl.awaitOneWay(ctx, func() bool { return len(q.calls) == 0 || q.calls[0].number > last })
}

// awaitOneWay reports whether done became true before ctx ended. It unlocks mu while it waits.
func (cl *Client) awaitOneWay(ctx context.Context, done func() bool) bool {
	q := &cl.oneWay
	for !done() {
		if ctx.Err() != nil {
			return false
		}
		if q.progress == nil {
			q.progress = make(chan struct{})
		}
		progress := q.progress
		cl.mu.Unlock()
		select {
		case <-progress:
		case <-ctx.Done():
		}
		cl.mu.Lock()
	}
	return true
}

// index returns the position of a started call, which is below maxOneWayWindow.
func (q *oneWayQueue) index(o *OneWay) int { return slices.Index(q.calls, o) }

// resume starts or wakes the call at queue position i, if it exists and is within the send window.
func (q *oneWayQueue) resume(i int) {
	if i < 0 || i >= min(q.window, len(q.calls)) {
		return
	}
	if o := q.calls[i]; o.started {
		notify(o.wake)
	} else {
		o.started = true
		go o.Send()
	}
}

// stall handles a failed attempt of o. It allows only one call in flight, and cancels the attempts
// of later calls, which would otherwise wait at the primary for o.
//
// next.call is nil if that call has not entered a session, and then no later one has.
func (q *oneWayQueue) stall(o *OneWay) {
	q.window = 1
	for _, next := range q.calls[q.index(o)+1:] {
		if next.call == nil {
			return
		}
		next.call.cancelAttempt()
	}
}

// admitOneWay is like admit, but a one-way call waits while the group is down or rejects the
// client. A pending DataLoss error is kept for the next ordinary call, whose caller will see it.
func (cl *Client) admitOneWay(size int) (until admissionWait, err error) {
	if cl.group.replacedErr != nil {
		return until, cl.group.replacedErr
	} else if cl.group.absent {
		return until, errNoGroup
	}
	return admissionWait{ready: cl.session.begun, changed: cl.changed}, cl.checkSize(size)
}

// mayEnter reports whether one-way call o may start in session s: it must be first in the queue, or
// be within the send window and follow a call that has started in s.
func (q *oneWayQueue) mayEnter(o *OneWay, s *session) bool {
	i := q.index(o)
	if i == 0 {
		return true
	}
	if i >= q.window {
		return false
	}

	// Only a session orders its calls. If the previous call has yet to start in s, o would
	// overtake it.
	previous := q.calls[i-1].call
	return previous != nil && previous.session == s
}

// bind records that a one-way call has been admitted to a session, and wakes the next queued call.
func (q *oneWayQueue) bind(c *call) {
	c.OneWay.call = c
	q.resume(q.index(c.OneWay) + 1)
}

// recordLoss saves a DataLoss error for Flush to return, if any one-way call was ever accepted.
func (q *oneWayQueue) recordLoss(err error) {
	if q.accepted > 0 {
		q.loss = err
	}
}

// predecessor returns the distance in seqNums to the call that must be ordered before c, or 0.
func (c *call) predecessor() uint64 {
	if c.OneWay == nil {
		return 0
	}
	q := &c.session.client.oneWay
	if i := q.index(c.OneWay); i > 0 {
		if d := c.seqNum - q.calls[i-1].call.seqNum; d < c.outstanding { // otherwise the predecessor has ended
			return d
		}
	}
	return 0
}

// retryOneWay is called when a replica or a server interceptor has rejected an attempt. It reports
// whether c is a one-way call that should retry. Such a call has no deadline and blocks the queue,
// so its retries have a time limit, counted from the first rejection. f is FailureOther if the
// error is not temporary, such as PermissionDenied.
func (c *call) retryOneWay(f Failure, wasExecuted bool) bool {
	o := c.OneWay
	if o == nil || c.Resend != nil { // for a call from an outbox, Resend decides instead
		return false
	}

	// An earlier attempt was executed, so a retry only fetches its result. Even a permanent error
	// gets a brief retry, because the credentials may renew an expired token.
	cl := c.session.client
	if wasExecuted {
		timeout := executedRetryTimeout
		if f == FailureOther {
			timeout = deniedRetryTimeout
		}
		return cl.oneWay.executedRetries.advance(cl.elapsed()) < timeout
	}

	if f == FailureOther || len(c.Message) > wire.MaxMessage { // another attempt would fail likewise
		return false
	}
	return o.retries.advance(cl.elapsed()) < retry.Timeout
}

// A retryTimer measures the time since the first of a series of rejections.
type retryTimer struct {
	isRunning bool
	start     time.Duration // on the Client's clock
}

// advance records a rejection, and returns the time since the first.
func (t *retryTimer) advance(now time.Duration) time.Duration {
	if !t.isRunning {
		*t = retryTimer{isRunning: true, start: now}
	}
	return now - t.start
}

// awaitWindow holds a one-way call whose attempt failed until it may retry, and reports whether it
// had to wait.
func (c *call) awaitWindow() (v verdict, held bool) {
	cl := c.session.client
	q := &cl.oneWay
	cl.mu.Lock()
	defer cl.mu.Unlock()
	q.stall(c.OneWay)
	for ; ; held = true {
		// A call suspected of crashing primaries blocks all others while it is retried, so it must
		// first wait for all earlier one-way calls to finish.
		i := q.index(c.OneWay)
		mayOverlap := i < q.window && len(c.crashes) < 2
		if i == 0 || mayOverlap {
			return verdictRetry, held
		}
		if !cl.awaitSignal(c.OneWay.wake) {
			return verdictCanceled, held
		}
	}
}

// awaitResend is called when gRPC or an interceptor has failed an attempt of a call from an outbox.
// It asks the outbox, through c.Resend, whether and when to retry, and waits until then. It returns
// final if the outbox gives up. The call keeps its seqNum, so later calls cannot overtake it.
func (c *call) awaitResend(final verdict) verdict {
	// Only failures of the oldest call count. If c first has to wait for earlier calls, its error
	// is outdated by then, so it retries without asking.
	if v, held := c.awaitWindow(); held {
		return v
	}

	delay, ok := c.Resend(c.reply.err)
	if !ok {
		// An earlier attempt was executed, and an interceptor has rejected only the retry. Say so,
		// or the error would suggest that the call had no effect and may be made again.
		if h := c.reply.header; h != nil && h.RejectReason == pb.RejectReason_REJECT_REASON_REPEAT_DENIED {
			c.reply.err = errRepeatDenied(c.reply.err)
		}
		return final
	}

	select {
	case <-time.After(delay):
		return verdictRetry
	case <-c.session.client.ctx.Done():
		return verdictCanceled
	}
}

// resolveExpired determines whether a one-way call was executed before its session expired. The
// primary that opens the next session reports how the calls of the expired one ended.
func (c *call) resolveExpired() verdict {
	c.session.client.mu.Lock()
	defer c.session.client.mu.Unlock()
	v := c.session.awaitOutcome(c.seqNum)
	if v == verdictAccept {
		c.reply = reply{}
		c.endLocked(endAccepted)
	}
	return v
}

// awaitOutcome finds out what became of a one-way call that was in flight when s ended. It returns
// verdictAccept if the call succeeded, verdictNewSession if it had no effect and should be sent
// again, and otherwise verdictUnknown. It unlocks mu while it waits, and returns verdictCanceled if
// the client closes meanwhile.
func (s *session) awaitOutcome(seqNum uint64) verdict {
	cl := s.client

	// The primary reports on an expired session when it opens the next one. That sets s.outcome and
	// clears oneWay.expired. A replaced group never does so.
	for cl.oneWay.expired == s && cl.group.replacedErr == nil {
		if !cl.awaitSignal(cl.changed) {
			return verdictCanceled
		}
	}

	// The outcome's bitmaps have one bit for each seqNum after AnsweredUpTo, and none for earlier
	// calls.
	if s.outcome == nil || seqNum <= s.outcome.GetAnsweredUpTo() {
		return verdictUnknown
	}
	i := seqNum - s.outcome.GetAnsweredUpTo() - 1
	in := func(bitmap []byte) bool { return i/8 < uint64(len(bitmap)) && bitmap[i/8]&(1<<(i%8)) != 0 }

	switch {
	case !in(s.outcome.GetExecuted()):
		return verdictNewSession
	case in(s.outcome.GetRetryable()) && cl.callerEpoch != 0:
		// The call failed temporarily and was rolled back. A calling group's outbox (callerEpoch is
		// set) can repeat it, because its later calls have waited. Those of an ordinary client may
		// have been executed, so a repeat would be out of order.
		return verdictNewSession
	case in(s.outcome.GetFailed()):
		// The call's error has expired with the session.
		return verdictUnknown
	}
	return verdictAccept
}

// awaitSignal unlocks mu until c is ready. It returns false if the Client is closed.
func (cl *Client) awaitSignal(c <-chan struct{}) bool {
	cl.mu.Unlock()
	defer cl.mu.Lock()
	select {
	case <-c:
	case <-cl.ctx.Done():
	}
	return cl.ctx.Err() == nil
}

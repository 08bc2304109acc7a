package client

import (
	"context"
	"math"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// waiter is a call's entry in the admission queue of a full session. The zero value is not queued.
type waiter struct {
	session *session
	wake    chan struct{} // capacity 1; signals that the call should check for capacity again
}

// admissionWait lists the events that can unblock a call that was not admitted.
type admissionWait struct {
	rejected <-chan struct{} // the primary has too few replicas to open the session

	ready, changed <-chan struct{}
	after          time.Duration // polling delay; 0 for none
	full           bool          // the session is open but has no capacity
}

// admit returns an error if the request must not be sent, or the events to wait for if no session
// is open. If the group is down, a call that may already have been executed waits instead of
// failing, because a Down error promises the caller that the call was not executed.
//
// cl.loss is a DataLoss error that awaits a caller. cl.forwarding is set if cl forwards the calls
// of stock clients.
func (cl *Client) admit(size int, maybeExecuted bool) (until admissionWait, err error) {
	s := cl.session

	// Report a data loss once, to the next call.
	err = cl.loss
	cl.loss = nil
	if err != nil && !cl.forwarding { // a forwarded call has another caller
		return until, err
	}

	// A replaced group never returns, so no call waits for it.
	if err = cl.checkAvailable(); err != nil && (!maybeExecuted || cl.group.replacedErr != nil) {
		return until, err
	}

	if !s.isOpen() {
		return admissionWait{ready: s.begun, changed: cl.changed, rejected: s.openRejected}, cl.checkRejected()
	}
	return until, cl.checkSize(size)
}

// checkSize rejects a request that is known to exceed the primary's limit.
func (cl *Client) checkSize(size int) error {
	if size <= wire.MaxInMessage { // every primary accepts this size
		return nil
	}
	if limit := cl.maxRequest(); size > limit {
		return errTooLarge(size, uint64(limit))
	}
	return nil
}

// measureCompressed sets r.compressed if compression could enlarge r beyond the primary's limit, so
// that checkSize rejects r before it is sent. If the primary failed before its own rejection
// arrived, the outcome would be unknown, because the next primary may have another limit.
//
// The caller must not hold the lock, because the compressor is user code.
func (cl *Client) measureCompressed(r *Request) {
	// Compressing is expensive. Do it once, and not for a size that every primary accepts.
	if r.CompressedSize == nil || r.compressed > 0 || r.size() <= wire.MaxInMessage {
		return
	}
	if r.MaybeExecuted { // a rejection would promise that the call was not executed
		return
	}

	cl.mu.Lock()
	limit := cl.maxRequest()
	cl.mu.Unlock()

	// checkSize rejects a request above the limit whatever its compressed size.
	if r.size() <= limit && wire.MaxCompressedSize(r.size()) > limit {
		r.compressed = int32(min(r.CompressedSize(r.Message[r.PrefixSize:]), math.MaxInt32))
	}
}

// maxRequest returns the primary's limit on the size of a message, or math.MaxInt if it is unknown.
func (cl *Client) maxRequest() int {
	if l := cl.primaryLink(); l != nil && l.peer.maxRequest > 0 {
		return int(min(l.peer.maxRequest, math.MaxInt))
	}
	return math.MaxInt
}

// acquire returns the zero admissionWait if a request of size bytes may be sent now. If the session
// is full or other calls are ahead, it queues the waiter and returns the events to wait for.
//
// kindPoisonInput marks a message of a suspected poison stream: a streaming call that was in flight
// when two primaries crashed. The session admits no new call while it retries a suspect alone.
func (t *waiter) acquire(s *session, size int, kind requestKind) (until admissionWait) {
	// The queue keeps small requests from starving a large one. A read takes no space in the retry
	// buffer, and the queued calls may themselves be waiting for a suspected poison stream.
	skipsQueue := kind == kindRead || kind == kindPoisonInput

	// Join the queue of s if necessary, and leave that of an earlier session.
	if t.session != s {
		if (skipsQueue || len(s.admissionQueue) == 0) && s.hasCapacity(size, kind) {
			return until
		}
		t.leave()
		*t = waiter{s, make(chan struct{}, 1)}
		s.admissionQueue = append(s.admissionQueue, t.wake)
	}
	if (skipsQueue || s.admissionQueue[0] == t.wake) && s.hasCapacity(size, kind) {
		return until
	}

	// The retry buffer shrinks when the client learns that requests are stable. No reply may be on
	// its way to report that, so the first waiter polls the primary.
	until = admissionWait{ready: t.wake, changed: s.ended, full: true}
	if s.admissionQueue[0] == t.wake && kind != kindRead && s.frames.isFull(size) {
		s.requestStable()
		s.client.expectAnswer() // no attempt can start that would reveal an unreachable primary
		until.after = orderRequestInterval
	}
	return until
}

// leave removes the waiter from the queue and wakes the next call.
func (t *waiter) leave() {
	if s := t.session; s != nil {
		s.admissionQueue = slices.DeleteFunc(s.admissionQueue, func(c chan struct{}) bool { return c == t.wake })
		s.wakeNext()
	}
}

// newCall registers an admitted call with the session.
func (s *session) newCall(ctx context.Context, r *Request, readOnly bool) *call {
	c := &call{Request: r, ctx: ctx, session: s, maybeExecuted: r.MaybeExecuted}
	if r.SeqNum > 0 {
		// The call's ticket dictates its seqNum.
		s.frames.skipTo(r.SeqNum)
		s.client.reserved.enter(s, r.SeqNum)
	}
	if r.Level > pb.Level_LEVEL_REFLECTED { // even if the group has that level, which may be lowered
		c.level = r.Level
	}

	// Embed the metadata that handlers may read, so that backups execute with the same values. A
	// call that begins again already has it.
	if keys := s.client.keys; len(keys) > 0 && !r.prefixed {
		r.prefixed = true
		if b := s.client.prefix(ctx, keys, r.Principal); len(b) > 0 {
			r.PrefixSize = len(b)
			r.Message = append(b, r.Message...)
		}
	}

	// A read goes to the primary only, so it needs neither a seqNum nor a retained frame.
	switch {
	case readOnly && c.stream != nil:
		c.stream.bind(c)
		return c
	case readOnly:
		s.reads.add(c)
		return c
	}

	c.retained = c.enqueue(r.Method, r.Message)
	c.seqNum = c.retained.frame.SeqNum
	c.outstanding = c.retained.frame.Outstanding
	if c.stream != nil {
		c.stream.bind(c)
	}
	return c
}

// enqueue assigns the next sequence number to a request and queues it for the backups, unless the
// primary will forward it to them.
//
// c.SeqNum is set only for a nested call. Its group has logged that number and the low-water mark,
// up to which all calls have ended, so that each of its primaries sends the same request.
func (c *call) enqueue(method string, message []byte) *retained {
	s := c.session
	relayed := c.chooseRelay(len(message))
	r := s.frames.add(&pb.Frame{Group: s.client.group.id, Session: s.number, Method: method, Message: message,
		Level: c.level, Relay: relayed}, c)
	if c.SeqNum != 0 {
		r.lowWater = c.LowWater
		r.frame.Outstanding = c.SeqNum - c.LowWater
	}
	if relayed {
		s.client.Counts.Relayed.Add(1)
	} else {
		s.client.Counts.FannedOut.Add(1)
		s.fanOut(r.frame.SeqNum, c.isStable())
	}
	return r
}

// awaitAdmission blocks until one of the events in until occurs, or the call is canceled.
func (cl *Client) awaitAdmission(ctx context.Context, until admissionWait, maybeExecuted bool) error {
	var after <-chan time.Time
	if until.after > 0 {
		after = time.After(until.after)
	}

	select {
	case <-until.ready:
	case <-until.changed:
	case <-until.rejected:
		// Down promises that the call was not executed, so any other call keeps waiting.
		if !maybeExecuted {
			return errorf(Down, "understudy: nothing was sent: %s", cl.diagnose())
		}
	case <-after:
	case <-cl.ctx.Done():
		return ErrClosed
	case <-ctx.Done():
		cause := "too much is outstanding on the connection, or a call that may have crashed a primary is running alone"
		if !until.full {
			cause = cl.diagnose()
		}
		return errCanceled(maybeExecuted, cause)
	}
	return nil
}

func (cl *Client) diagnose() string {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	return cl.diagnoseLocked()
}

func (cl *Client) cancelAdmission(p *waiter) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	p.leave()
}

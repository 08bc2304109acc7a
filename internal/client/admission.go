package client

import (
	"context"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// This file has how calls enter a session that has room for few.

// place is a call's, in the line of a session that had no room; the zero value is none.
type ticket struct {
	session *session
	wake    chan struct{} // has room for one: it is first, or may enter now
}

// entrance is what a call waits for that can't begin yet: any of these.
type admissionWait struct {
	rejected <-chan struct{} // the primary has too few replicas to open the session

	ready, changed <-chan struct{}
	after          time.Duration // 0: no time brings it
	full           bool          // it has a session, and no room there
}

// admit says whether a request of so many bytes may be issued at all, and what it waits for while
// no session is open. One that was maybe made before waits for a group that is down, too: nobody
// can say that it isn't executed.
func (cl *Client) admit(size int, maybeExecuted bool) (until admissionWait, err error) {
	s := cl.session
	if err, cl.loss = cl.loss, nil; err != nil {
		return until, err
	}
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
	if size <= wire.MaxInMessage { // enough for any primary
		return nil
	}
	if l := cl.primaryLink(); l != nil && l.peer.maxRequest > 0 && uint64(size) > l.peer.maxRequest {
		return errTooLarge(size, l.peer.maxRequest)
	}
	return nil
}

// enter says what a call of so many bytes waits for, in its place in the line, while there is no
// room for it, or others came before.
func (t *ticket) acquire(s *session, size int, kind requestKind) (until admissionWait) {
	skipsQueue := kind == kindRead || kind == kindPoisonInput
	if t.session != s {
		if (skipsQueue || len(s.admissionQueue) == 0) && s.hasCapacity(size, kind) {
			return until
		}
		t.release()
		*t = ticket{s, make(chan struct{}, 1)}
		s.admissionQueue = append(s.admissionQueue, t.wake)
	}
	if (skipsQueue || s.admissionQueue[0] == t.wake) && s.hasCapacity(size, kind) {
		return until
	}
	until = admissionWait{ready: t.wake, changed: s.ended, full: true}
	if s.admissionQueue[0] == t.wake && kind != kindRead && s.frames.isFull(size) {
		s.sendOrderRequest(&pb.OrderRequest{Epoch: uint64(s.order.Epoch()), Stable: true})
		until.after = orderRequestInterval
	}
	return until
}

// leave takes the call out of the line, where the next one may have room.
func (t *ticket) release() {
	if s := t.session; s != nil {
		s.admissionQueue = slices.DeleteFunc(s.admissionQueue, func(other chan struct{}) bool { return other == t.wake })
		s.wakeNext()
	}
}

// newCall begins a call in a session that has room.
func (s *session) newCall(ctx context.Context, r *Request, readOnly bool) *call {
	c := &call{Request: r, ctx: ctx, session: s, maybeExecuted: r.MaybeExecuted}
	if r.SeqNum > 0 {
		s.frames.skipTo(r.SeqNum)
	}
	if r.Level > s.client.level {
		c.level = r.Level
	}
	if keys := s.client.keys; len(keys) > 0 && !r.prefixed {
		r.prefixed = true
		if b := s.client.prefix(ctx, keys); len(b) > 0 {
			r.Message = append(b, r.Message...)
		}
	}
	switch {
	case readOnly && c.stream != nil:
		c.stream.bind(c)
		return c
	case readOnly:
		s.reads[c] = struct{}{}
		return c
	}
	c.retained = c.enqueue(r.Method, r.Message)
	c.seqNum, c.outstanding = c.retained.frame.SeqNum, c.retained.frame.Outstanding
	if c.stream != nil {
		c.stream.bind(c)
	}
	return c
}

// enqueue gives a message of the call its seqNum, and its frame to every replica but the primary,
// unless that is to pass it on.
func (c *call) enqueue(method string, message []byte) *retained {
	s := c.session
	relayed := c.chooseRelay(len(message))
	r := s.frames.add(&pb.Frame{Group: s.client.group.id, Session: s.number, Method: method, Message: message,
		Level: c.level, Relay: relayed}, c)
	if !relayed {
		s.fanOut(r.frame.SeqNum, c.isStable())
	}
	return r
}

// awaitEntrance waits. It fails when the call ends first, which maybe was made before.
func (cl *Client) awaitAdmission(ctx context.Context, until admissionWait, maybeExecuted bool) error {
	var after <-chan time.Time
	if until.after > 0 {
		after = time.After(until.after)
	}
	select {
	case <-until.ready:
	case <-until.changed:
	case <-until.rejected:
		if !maybeExecuted {
			return errorf(Down, "understudy: nothing was sent: %s", cl.diagnose())
		}
	case <-after:
	case <-cl.ctx.Done():
		return ErrClosed
	case <-ctx.Done():
		cause := "too much is outstanding on the connection, or a call that may end its replica is alone there"
		if !until.full {
			cause = cl.diagnose()
		}
		return errCanceled(maybeExecuted, cause)
	}
	return nil
}

// why is problem, for a call that ends.
func (cl *Client) diagnose() string {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	return cl.diagnoseLocked()
}

// giveUp is for a call that doesn't begin.
func (cl *Client) cancelAdmission(p *ticket) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	p.release()
}

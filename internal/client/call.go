package client

import (
	"context"
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// This file follows one unary call from top to bottom:
//
//	Call → begin → prepare → carrier.roundTrip → decide → return, or retry
//
// A streaming call takes the same path; its round trip lasts as long as its RPC.

// An Attempt carries a request to a replica.
type Attempt interface {
	// Invoke makes one attempt, and returns when it has ended, or ctx has. There is one at a time,
	// and each may have to carry the request again.
	Invoke(ctx context.Context, replica string, h wire.Header) AttemptResult
}

// Call makes one call: FIG. 8 on the way out, FIG. 9 on the way back. It returns nil when the last
// attempt's response is to be handed over; else that attempt's error, if it is the outcome, an
// *Error, or ErrClosed. The message mustn't change, even later: it may have to be sent again.
func (cl *Client) Call(ctx context.Context, r *Request, a Attempt) error {
	var first prepared
	for readOnly := r.ReadOnly; ; {
		c, err := cl.begin(ctx, r, readOnly, &first)
		if err != nil {
			return err
		}
		switch v, err := c.run(a, &first); v {
		case verdictNewSession:
			if cl.callerEpoch != 0 {
				return errGroupSessionExpired
			}
		case verdictRetryOrdered:
			readOnly = false
		default:
			if !r.survivesRecovery(err) {
				return err
			}
			r.MaybeExecuted = r.SeqNum != 0 && c.maybeExecuted
		}
	}
}

// begin waits for an open session with room for the call, enqueues its frame for every replica but
// the primary, and prepares the first attempt. In that order, seqNums leave on every stream.
//
// A read-only call has no seqNum, and nobody but the primary sees it.
func (cl *Client) begin(ctx context.Context, r *Request, readOnly bool, first *prepared) (*call, error) {
	var p ticket
	if o := r.OneWay; o != nil && o.predecessorTried != nil {
		<-o.predecessorTried
	}
	for {
		c, until, err := cl.tryBegin(ctx, r, readOnly, &p, first)
		if r.OneWay != nil {
			r.OneWay.markTried()
		}
		if c != nil || err != nil {
			return c, err
		}
		r.notifyQueued()
		if err := cl.awaitAdmission(ctx, until, r.MaybeExecuted); err != nil {
			cl.cancelAdmission(&p)
			return nil, err
		}
	}
}

// enter begins the call if it can begin now.
func (cl *Client) tryBegin(ctx context.Context, r *Request, readOnly bool, p *ticket, first *prepared) (
	c *call, until admissionWait, err error,
) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	s := p.session
	if s == nil || s.endErr != nil {
		s = cl.session
		switch {
		case r.Nested:
			until, err = cl.admitNested(len(r.Message))
		case r.OneWay == nil:
			until, err = cl.admit(len(r.Message), r.MaybeExecuted)
		case cl.oneWay.mayEnter(r.OneWay, s):
			until, err = cl.admitOneWay(len(r.Message))
		default:
			return nil, admissionWait{ready: r.OneWay.wake}, nil
		}
		if err == nil && r.SeqNum != 0 && s.nonce != r.Session.Nonce {
			if err = errGroupSessionExpired; r.MaybeExecuted {
				err = errSessionExpired(r.Session.Number)
			}
		}
		if err != nil || !s.isOpen() {
			return nil, until, err
		}
	}
	if r.stream != nil && len(s.calls.open)+len(s.calls.reads) >= wire.MaxStreams {
		return nil, until, errTooMany()
	}
	kind := kindCall
	if readOnly {
		kind = kindRead
	}
	if until = p.acquire(s, len(r.Message), kind); until.full {
		return nil, until, nil
	}
	p.release()
	if r.SeqNum != 0 && r.SeqNum < s.frames.next() {
		return nil, until, errorf(ProtocolViolation, "understudy: call %d of the group's session was made before", r.SeqNum)
	}
	c = s.newCall(ctx, r, readOnly)
	if r.OneWay != nil {
		cl.oneWay.bind(c)
	}
	c.prepare(first, true)
	return c, until, nil
}

// A carrier takes one attempt to the primary and brings back the reply.
type carrier interface {
	// roundTrip blocks until the attempt ends and returns its verdict. The caller must not hold the
	// lock. p is passed by value so that it stays off the heap.
	roundTrip(c *call, a Attempt, p prepared) verdict
}

type (
	rpc struct{} // carries an attempt as an RPC of its own
	mux struct{} // multiplexes an attempt on the session's stream
)

// prepared is an attempt whose carrier has been chosen.
type prepared struct {
	carrier carrier // nil if there is no primary or the session has ended

	// Set for rpc only.
	ctx     context.Context
	replica string
	header  wire.Header
}

// prepare chooses the carrier of the next attempt. Only the first attempt can be multiplexed,
// because the session's stream sends each frame once, in seqNum order.
func (c *call) prepare(p *prepared, first bool) {
	cl := c.session.client
	switch l := cl.primaryLink(); {
	case first && c.canMultiplex(l):
		p.carrier = mux{}
		c.prepareMux(l)
	case c.session.endErr == nil && !cl.primary.IsZero():
		p.carrier = rpc{}
		c.prepareRPC(p)
	default:
		p.carrier = nil
	}
}

// canMultiplex reports whether the call can use l, the link to the primary, which may be nil.
func (c *call) canMultiplex(l *Link) bool {
	return c.Mux != nil && !c.isReadOnly() && len(c.Message) <= wire.MaxInMessage && len(c.session.poison) == 0 &&
		l != nil && l.session == c.session && l.supportsMux && l.sender.ackEpoch == 0 && l.cursor.isFlushed()
}

// prepareMux queues the call's frame on l.
func (c *call) prepareMux(l *Link) {
	if deadline, ok := c.ctx.Deadline(); ok {
		c.retained.frame.TimeoutUs = uint64(max(time.Until(deadline)/time.Microsecond, 1))
	}
	c.retained.frame.After = c.predecessor()
	c.attempt = attemptState{epoch: c.session.order.Epoch(), link: l}
	c.wake = make(chan struct{}, 1)
	c.startKeepalive()
	l.sender.flush()
}

// prepareRPC builds the context and the header of an attempt that is its own RPC (FIG. 8).
func (c *call) prepareRPC(p *prepared) {
	s := c.session
	cl := s.client
	p.ctx, c.attempt.cancel = context.WithCancel(c.ctx)
	p.replica = cl.primary.Name
	c.attempt.epoch, c.attempt.canceled = s.order.Epoch(), false
	c.startKeepalive()
	p.header = wire.Header{
		Session: orderstate.Session(s.number), SeqNum: orderstate.SeqNum(c.seqNum), DestEpoch: c.attempt.epoch,
		Outstanding: orderstate.SeqNum(c.outstanding), Level: c.level, Token: s.token,
		After: wire.Distance(c.predecessor()),
	}
	if cl.callerEpoch == 0 { // else the next process in this session may hold less (N3)
		held := s.order.HeldUpTo()
		p.header.HeldUpTo, p.header.DestOrderInfo = held, s.envelopes(held)
	}
	p.header.Relay = s.frames.isRelayed(c.seqNum)
	if c.stream != nil {
		p.header.StreamFields = &wire.StreamFields{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, Accepted: c.stream.accepted}
	}
}

// run makes attempts, of which the first is prepared, until one decides. verdictMove and
// verdictOrder say that nothing was executed, nor will be, and that the call is to be made on
// another session, or as one that is ordered; any other verdict that the call has ended.
func (c *call) run(a Attempt, p *prepared) (v verdict, err error) {
	returned := false
	defer func() { // code of the user's may panic in Invoke, and a caller's caller recover
		if !returned {
			c.abandon()
		}
	}()
	v, err = c.retryLoop(a, p)
	returned = true
	return v, err
}

// attempts is the retry loop.
func (c *call) retryLoop(a Attempt, p *prepared) (verdict, error) {
	cl := c.session.client
	backoff := Backoff{Base: 5 * time.Millisecond, Max: 100 * time.Millisecond, seed: jitterSeed(c.session.nonce, c.seqNum)}
	for made := 0; ; c.prepareRetry(p) {
		v := verdictRetry
		if p.carrier != nil {
			if made++; made > 1 {
				cl.Counts.Retries.Add(1)
			}
			v = p.carrier.roundTrip(c, a, *p)
		} else {
			c.notifyQueued()
		}
		if v == verdictWait {
			v = c.await()
		}
		held := false // a call that has waited for its predecessors needs no further backoff
		if v == verdictRetry && c.OneWay != nil {
			v, held = c.awaitWindow()
		}
		if v == verdictRetry && !c.attempt.fetch && !held {
			v = c.backOff(&backoff)
		}
		if v == verdictRetry && len(c.crashes) > 1 {
			v = c.awaitIsolation()
		}
		if v == verdictUnknown && c.OneWay != nil {
			v = c.resolveExpired()
		}
		switch v {
		case verdictRetry:
		case verdictNewSession, verdictRetryOrdered:
			c.end(endRejected)
			return v, nil
		case verdictAccept:
			return v, c.reply.err
		case verdictRejected:
			c.end(endRejected)
			return v, c.reply.err
		case verdictUnknown:
			c.end(endAbandoned)
			return v, c.reply.err
		case verdictCanceled:
			c.end(endAbandoned)
			if cl.ctx.Err() != nil {
				return v, ErrClosed
			}
			return v, errCanceled(c.maybeExecuted, cl.diagnose())
		}
	}
}

// next prepares another attempt.
func (c *call) prepareRetry(p *prepared) {
	c.session.client.mu.Lock()
	defer c.session.client.mu.Unlock()
	c.prepare(p, false)
}

// roundTrip waits for Link.answered, which processes the replies of a batch under one lock.
func (mux) roundTrip(c *call, _ Attempt, _ prepared) verdict {
	s := c.session
	c.notifyQueued()
	select {
	case <-c.wake:
		if c.delivered {
			return verdictAccept
		}
	case <-c.ctx.Done():
	case <-s.client.ctx.Done():
	}
	s.client.mu.Lock()
	defer s.client.mu.Unlock()
	switch l := c.attempt.link; {
	case c.delivered:
		return verdictAccept
	case l != nil: // nothing has come
		if s.withdrawMux(c); l.hasSent(c) {
			l.sender.cancelled = append(l.sender.cancelled, c.seqNum)
			l.sender.notify()
		}
		return verdictCanceled
	case c.verdict == verdictAccept: // it was held
		c.accept()
	}
	return c.verdict
}

func (rpc) roundTrip(c *call, a Attempt, p prepared) verdict {
	sent := c.session.client.elapsed()
	return c.handleResult(a.Invoke(p.ctx, p.replica, p.header), sent, p.replica)
}

// arrived is FIG. 9, whether or not the reply will be accepted, and then the first judgement of it.
func (c *call) handleResult(result AttemptResult, sent time.Duration, from string) verdict {
	s := c.session
	cl := s.client
	cl.mu.Lock()
	defer cl.mu.Unlock()
	c.attempt.cancel()
	c.attempt.cancel = nil
	if result.HeaderErr == nil && result.Header != nil {
		for _, run := range result.Header.SourceOrderInfo {
			if result.HeaderErr == nil {
				result.HeaderErr = s.announce(run)
			}
		}
	}
	if result.HeaderErr != nil {
		cl.Counts.Malformed.Add(1)
		cl.log.Error("a reply's header is malformed", "method", c.Method, "replica", from, "err", result.HeaderErr)
		result.Header = nil
	}
	if h := result.Header; h != nil {
		s.order.LearnStable(h.SourceEpoch, h.Stable)
		s.advance()
	}
	c.reply = reply{header: result.Header, err: result.Err, sent: sent, size: result.Size}
	if c.stream != nil {
		c.stream.carrier = nil
		if result.Header != nil && result.Header.OrderNum > 0 {
			c.reply.sent, c.reply.ticked = cl.ticks.sentAt(result.Header.Tick), true
		}
	}
	return c.apply(c.classify(&result))
}

// decide is R1, R1b, R9 and R10 for the reply that the call holds.
func (c *call) decide(now time.Duration) verdict {
	h, s := c.reply.header, c.session
	// R10. An interceptor's own answer, which had no turn, has no authority either.
	left := time.Duration(h.LeaseRemainingUs) * time.Microsecond
	if c.reply.ticked {
		left -= left / driftDivisor // it counts from a tick (S11)
	}
	if (left > 0 || h.OrderNum > 0) && now-c.reply.sent >= left {
		s.client.Counts.Expired.Add(1)
		return verdictRetry
	}
	switch s.order.Accept(orderstate.Reply{
		Epoch: h.SourceEpoch, OrderNum: h.OrderNum, Number: h.RequiredSet, Stable: c.isStable(),
	}) {
	case orderstate.Accept:
		if uint64(s.order.Epoch()) >= s.client.group.minEpoch {
			return verdictAccept
		}
	case orderstate.Drop:
		s.client.Counts.Fenced.Add(1)
		return verdictRetry
	}
	if s.endErr != nil { // nothing more will be learnt on this session
		c.reply = reply{err: sessionError(s.number, s.endErr)}
		return verdictUnknown
	}
	return verdictWait
}

// apply records v, accepts or holds the reply accordingly, and returns v.
func (c *call) apply(v verdict) verdict {
	switch c.verdict = v; v {
	case verdictAccept:
		c.accept()
	case verdictWait:
		c.hold()
	}
	return v
}

// accepts hands over what the call holds: its reply, or something that a streaming call has said.
func (c *call) accept() {
	if c.stream == nil || !c.stream.acceptOutput(c.reply.header) {
		c.endLocked(endAccepted)
	}
}

// end ends the call with another verdict than verdictAccept.
func (c *call) end(outcome callOutcome) {
	c.session.client.mu.Lock()
	defer c.session.client.mu.Unlock()
	c.endLocked(outcome)
}

// abandon ends a call whose goroutine doesn't come back.
func (c *call) abandon() {
	c.session.client.mu.Lock()
	defer c.session.client.mu.Unlock()
	c.cancelAttempt()
	c.dropWaiting()
	c.endLocked(endAbandoned)
}

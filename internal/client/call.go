package client

import (
	"context"
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A unary call passes through these functions:
//
//	Call → begin → prepare → carrier.roundTrip → decide → return, or retry
//
// A streaming call takes the same path; its round trip lasts as long as its RPC.

// An Attempt sends a call's request to a replica.
type Attempt interface {
	// Invoke makes one attempt and blocks until it ends or ctx is done. It is called again for each
	// retry, never concurrently.
	Invoke(ctx context.Context, replica string, h wire.Header) AttemptResult
}

// Call sends a request (FIG. 8) and processes the reply (FIG. 9), retrying as needed. It returns
// nil if the last attempt's response may be delivered. Otherwise it returns that attempt's error,
// an *Error, a *MovedError or ErrClosed. r.Message must never be modified: it may be resent after
// Call returns.
func (cl *Client) Call(ctx context.Context, r *Request, a Attempt) error {
	var first prepared

	// Each iteration is a new call to the group. call.run makes the retries that keep their seqNum.
	for mayRead, pushedBack := true, false; ; {
		c, err := cl.begin(ctx, r, mayRead, &first)
		if err != nil && r.OneWay != nil && r.MaybeExecuted {
			// The group may know what became of a former primary's attempt.
			return cl.resolveInherited(r, err)
		} else if err != nil {
			r.NoEffect = !r.MaybeExecuted
			return err
		}

		switch v, err := c.run(a, &first); v {
		case verdictNewSession:
			// A ticket is valid in one session only, so the calling group must log a new one.
			if cl.callerEpoch != 0 {
				return errGroupSessionExpired
			}
		case verdictRetryOrdered:
			mayRead = false
		default:
			// A call that the primary had no room for was not executed, so it may begin again.
			if v == verdictRejected && c.awaitBacklog(ctx) {
				continue
			}
			if v == verdictRejected && !pushedBack && c.awaitPushback(ctx) {
				pushedBack = true // a second retry would keep the caller waiting for a likely rejection
				continue
			}

			if !r.survivesRecovery(err) {
				r.Retryable = v == verdictAccept && c.reply.isRetryable() // even if an interceptor hid the error

				// Canceling does not undo an attempt that has reached the primary. A caller that
				// repeated such a call would execute it twice.
				canceledInTime := v == verdictCanceled && !c.maybeExecuted
				r.NoEffect = r.Retryable || v == verdictRejected || canceledInTime
				return err
			}

			// Repeat the nested call at the recovered group, whose journal may include it.
			r.MaybeExecuted = r.SeqNum != 0 && c.maybeExecuted
		}
	}
}

// begin waits for an open session with capacity, queues the call's frame for the backups, and
// prepares the first attempt. Every stream sends frames in the order in which calls begin.
//
// A read-only call has no seqNum and goes to the primary only, unless mayRead is false.
func (cl *Client) begin(ctx context.Context, r *Request, mayRead bool, first *prepared) (*call, error) {
	var p waiter

	// One-way calls request admission in the order of their queue.
	if o := r.OneWay; o != nil && o.predecessorTried != nil {
		<-o.predecessorTried
	}

	for {
		cl.measureCompressed(r)
		c, until, err := cl.tryBegin(ctx, r, mayRead, &p, first)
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

// tryBegin is the non-blocking step of begin. It returns the call, or the events to wait for.
func (cl *Client) tryBegin(ctx context.Context, r *Request, mayRead bool, p *waiter, first *prepared) (
	c *call, until admissionWait, err error,
) {
	cl.mu.Lock()
	defer cl.mu.Unlock()

	// A call that already waits in a live session was admitted by an earlier step.
	s := p.session
	if s == nil || s.endErr != nil {
		s = cl.session

		// One-way calls must get their seqNums in the order of their queue.
		isOneWay := r.OneWay != nil && !r.Nested && r.stream == nil
		if isOneWay && !cl.oneWay.mayEnter(r.OneWay, s) {
			return nil, admissionWait{ready: r.OneWay.wake}, nil
		}

		if until, err = cl.admitRequest(r); err != nil {
			return nil, until, err
		}
		if err := r.checkTicket(s); err != nil {
			return nil, until, err
		}
		if !s.isOpen() {
			return nil, until, nil
		}
		if err := cl.applyMethodOptions(r); err != nil {
			return nil, until, err
		}
	}

	// The client must be able to list all its ordered streams in one message. A replica rejects a
	// longer list, which would interrupt the session's other calls too.
	readOnly := mayRead && r.ReadOnly
	isOrderedStream := r.stream != nil && !readOnly
	if isOrderedStream && len(s.calls.open) >= wire.MaxStreams {
		return nil, until, errTooMany()
	}

	// Concurrent handlers arrive here in any order, but a session sends its frames in seqNum order.
	// If a later ticket began first, the call with the earlier one could never be sent.
	if wake := cl.reserved.blocked(s, r.SeqNum); wake != nil {
		return nil, admissionWait{ready: wake, changed: s.ended, full: true}, nil
	}

	// One slow call keeps the window of seqNums from advancing, and would block all later calls.
	if r.MayMove && !readOnly && s.frames.isPinned() {
		p.leave()
		*p = waiter{}
		until, err = cl.divert(r)
		return nil, until, err
	}

	kind := kindCall
	if readOnly {
		kind = kindRead
	}
	until = p.acquire(s, len(r.Message), kind)
	if until.full {
		return nil, until, nil
	}
	p.leave()

	// The primary would take this request for a retry of the other call with that seqNum.
	if r.SeqNum != 0 && r.SeqNum < s.frames.next() {
		return nil, until, errorf(ProtocolViolation,
			"understudy: nested call: seqNum %d was already used in this session", r.SeqNum)
	}

	c = s.newCall(ctx, r, readOnly)
	if r.OneWay != nil {
		// The next one-way call may now follow this one, without waiting for its reply.
		cl.oneWay.bind(c)
	}
	c.prepare(first, true)
	return c, until, nil
}

// admitRequest applies the admission rule for r's kind of call.
func (cl *Client) admitRequest(r *Request) (admissionWait, error) {
	size := max(r.size(), int(r.compressed)) // gRPC applies its receive limit to both
	switch {
	case r.Nested:
		return cl.admitNested(size)
	case r.stream != nil:
		return cl.admit(r.stream.requestSize, r.MaybeExecuted)
	case r.OneWay != nil:
		return cl.admitOneWay(size)
	default:
		return cl.admit(size, r.MaybeExecuted)
	}
}

// checkTicket returns an error if r is a nested call whose ticket is for another session than s.
//
// A ticket is the session and the seqNum that the calling group has logged. Without one, r.SeqNum
// is 0.
func (r *Request) checkTicket(s *session) error {
	if r.SeqNum == 0 || s.nonce == r.Session.Nonce {
		return nil
	}

	// The calling group's previous primary may have sent the call before it crashed. Only the
	// original session recognizes the duplicate, so with a new ticket it would execute twice.
	if r.MaybeExecuted {
		return errSessionExpired(r.Session.Number)
	}
	return errGroupSessionExpired
}

// A carrier sends one attempt to the primary and receives the reply.
type carrier interface {
	// roundTrip blocks until the attempt ends and returns its verdict. The caller must not hold the
	// lock. p is passed by value so that it stays off the heap.
	roundTrip(c *call, a Attempt, p prepared) verdict
}

type (
	rpc struct{} // carries an attempt as an RPC of its own
	mux struct{} // multiplexes an attempt on the session's stream
)

// prepared is a call attempt that is ready to send, as its own RPC or on the session's stream.
type prepared struct {
	carrier carrier // nil if the session has ended or maySendToPrimary is false

	// Set for rpc only.
	ctx     context.Context
	replica string
	header  wire.Header
}

// prepare sets up the next attempt as either its own RPC or a message on the session's stream.
// Retries always use an RPC, because that stream sends each request once, in seqNum order.
func (c *call) prepare(p *prepared, first bool) {
	cl := c.session.client
	switch l := cl.primaryLink(); {
	case first && c.canMultiplex(l):
		p.carrier = mux{}
		c.prepareMux(l)
	case c.session.endErr != nil || cl.primary.IsZero():
		p.carrier = nil
	case cl.maySendToPrimary():
		p.carrier = rpc{}
		c.prepareRPC(p)
	default:
		p.carrier = nil
		c.attempt.refused = false // the call must back off
		cl.expectAnswer()         // so that an unreachable primary is still reported
	}
}

// canMultiplex reports whether the call can use l, the link to the primary, which may be nil.
func (c *call) canMultiplex(l *Link) bool {
	// The transport must have allowed it, and the stream must belong to the call's session.
	if c.Mux == nil || l == nil || l.session != c.session {
		return false
	}
	if c.isReadOnly() && !l.canMultiplexRead(c.Method) {
		return false
	}

	// Check the grant again, because the stream may have changed since UseGrant.
	isGranted := l.isLocal || l.grants[c.Method] != grant{}
	fits := len(c.Message) <= wire.MaxMultiplexedSize(l.isLocal)

	// A suspected poison call must run alone. And the call must not overtake the frames and the
	// epoch's acknowledgement that Link.reflect has queued.
	hasSuspects := len(c.session.poison) > 0
	hasReflected := l.sender.ackEpoch == 0 && l.cursor.isFlushed()
	return isGranted && fits && !hasSuspects && hasReflected && c.Credentials.allowMux(l)
}

// prepareMux queues the call's frame on l.
func (c *call) prepareMux(l *Link) {
	if c.isReadOnly() {
		l.sender.reads = append(l.sender.reads, c)
	} else {
		f := c.retained.frame
		f.TimeoutUs = c.timeoutUs()
		f.After = c.predecessor()
		f.NoShed = c.forbidsShedding()
		f.Connection = c.connection()
		f.OrderNum = uint64(c.rank)
	}
	if c.Credentials != nil {
		c.Credentials.isUsed = true
	}
	c.attempt = attemptState{epoch: c.session.order.Epoch(), link: l, blocked: true}
	c.wake = make(chan struct{}, 1)
	c.startKeepalive()
	l.sender.flush()
}

// timeoutUs returns the time until the call's deadline in microseconds, or 0 if it has none.
func (c *call) timeoutUs() uint64 {
	deadline, ok := c.ctx.Deadline()
	if !ok {
		return 0
	}
	return uint64(max(time.Until(deadline)/time.Microsecond, 1))
}

// prepareRPC builds the context and the header of an attempt that is its own RPC (FIG. 8).
func (c *call) prepareRPC(p *prepared) {
	s := c.session
	cl := s.client
	p.ctx, c.attempt.cancel = context.WithCancel(c.ctx)
	p.replica = cl.primary.Name
	c.attempt.epoch = s.order.Epoch()
	c.attempt.canceled = false
	c.attempt.refused = false
	c.startKeepalive()
	p.header = wire.Header{
		Session: orderstate.Session(s.number), SeqNum: orderstate.SeqNum(c.seqNum), DestEpoch: c.attempt.epoch,
		Outstanding: orderstate.SeqNum(c.outstanding), Level: c.level, Token: s.token,
		After: wire.Distance(c.predecessor()), NoShed: c.forbidsShedding(), Connection: c.connection(),
		OrderNum: c.rank,
	}
	if cl.callerEpoch == 0 { // nested calls omit HeldUpTo: the calling group's next primary may hold fewer entries
		held := s.order.HeldUpTo()
		p.header.HeldUpTo = held
		p.header.DestOrderInfo = s.envelopes(held)
	}
	if c.readID != 0 {
		p.header.ReadNumber = c.readID - wire.MinReadID
	}
	p.header.Relay = s.frames.isRelayed(c.seqNum)
	if c.stream != nil {
		p.header.ReadNumber = c.stream.number
		p.header.StreamFields = &wire.StreamFields{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN,
			Accepted: c.stream.accepted, Resumption: c.stream.resumption, ServedEpoch: c.stream.servedEpoch}
	}
}

// run makes attempts, starting with the prepared one, until the verdict is final. After
// verdictNewSession or verdictRetryOrdered the call was not executed and must begin again.
func (c *call) run(a Attempt, p *prepared) (v verdict, err error) {
	returned := false
	defer func() { // user code may panic in Invoke, and the application may recover
		if !returned {
			c.abandon()
		}
	}()
	v, err = c.retryLoop(a, p)
	returned = true
	return v, err
}

// retryLoop implements run. After each attempt, the verdict passes through the waits that apply to
// it, each of which may change it.
func (c *call) retryLoop(a Attempt, p *prepared) (verdict, error) {
	cl := c.session.client
	backoff := Backoff{Base: 5 * time.Millisecond, Max: 100 * time.Millisecond,
		seed: jitterSeed(c.session.nonce, c.seqNum)}

	for made := 0; ; c.prepareRetry(p) {
		// Without a carrier no attempt is possible now. backOff then waits, or ends the call.
		v := verdictRetry
		if p.carrier != nil {
			made++
			if made > 1 {
				cl.Counts.Retries.Add(1)
			}
			v = p.carrier.roundTrip(c, a, *p)
		} else {
			c.notifyQueued()
		}
		if v == verdictWait {
			v = c.await()
		}

		held := false // set if a one-way call has waited for earlier ones; it then skips the backoff

		// An outbox may retry an error of gRPC or of an interceptor, which ends any other call.
		wouldFail := v == verdictRejected || v == verdictUnknown
		if wouldFail && c.reply.failed && c.Resend != nil {
			v = c.awaitResend(v)
		}

		// Delay the retry: behind earlier one-way calls, by the backoff, and, after two primaries
		// have crashed, until the call can run alone.
		if v == verdictRetry && c.OneWay != nil {
			v, held = c.awaitWindow()
		}
		if v == verdictRetry && !c.attempt.refused && !held {
			v = c.backOff(&backoff)
		}
		if v == verdictRetry && len(c.crashes) > 1 {
			v = c.awaitIsolation()
		}

		// If a one-way call's session has expired, the group can report whether it was executed.
		if v == verdictUnknown && c.OneWay != nil {
			v = c.resolveExpired()
		}

		switch v {
		case verdictRetry:
		case verdictNewSession, verdictRetryOrdered:
			c.end(endRejected)
			return v, nil
		case verdictAccept:
			return v, c.reply.result()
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
			return v, errCanceled(c.maybeExecuted, c.diagnose())
		}
	}
}

// diagnose describes what the call was waiting for.
func (c *call) diagnose() string {
	c.session.client.mu.Lock()
	defer c.session.client.mu.Unlock()
	return c.diagnoseLocked()
}

func (c *call) diagnoseLocked() string {
	group := c.session.client.diagnoseLocked()
	if c.stream == nil || c.stream.rejection == nil {
		return group
	}
	return fmt.Sprintf("the primary had no room to resume the stream: %v; %s", c.stream.rejection, group)
}

func (c *call) prepareRetry(p *prepared) {
	c.session.client.mu.Lock()
	defer c.session.client.mu.Unlock()
	c.prepare(p, false)
}

// roundTrip blocks until Link.handleReply has processed the call's reply, or the call is canceled.
func (mux) roundTrip(c *call, _ Attempt, _ prepared) verdict {
	s := c.session
	c.notifyQueued()

	select {
	case <-c.wake:
		// In the common case the reply was accepted on arrival, and the call needs no lock.
		if c.delivered {
			s.client.resuming.add(-1)
			return verdictAccept
		}
	case <-c.ctx.Done():
	case <-s.client.ctx.Done():
	}

	s.client.mu.Lock()
	defer s.client.mu.Unlock()

	// If call.resume has counted this call, the sender waits for it in AwaitCallers.
	if !c.attempt.blocked {
		s.client.resuming.add(-1)
	}
	c.attempt.blocked = false

	switch l := c.attempt.link; {
	case c.delivered:
		// The reply has raced with the cancellation.
		return verdictAccept
	case l != nil:
		// The call was canceled before its reply. The primary may skip it if it is not ordered yet.
		if l.hasSent(c) {
			l.sender.cancelled = append(l.sender.cancelled, c.id())
			l.sender.notify()
		}
		s.withdrawMux(c)
		return verdictCanceled
	case c.verdict == verdictAccept: // the reply was delayed on arrival and is now safe to deliver
		c.accept()
	}
	return c.verdict
}

func (rpc) roundTrip(c *call, a Attempt, p prepared) verdict {
	sent := c.session.client.elapsed()
	return c.handleResult(a.Invoke(p.ctx, p.replica, p.header), sent, p.replica)
}

// handleResult stores the order entries in an RPC's reply (FIG. 9), even if the reply is then
// dropped, and decides whether to deliver the reply, delay it, retry the call or fail it.
func (c *call) handleResult(result AttemptResult, sent time.Duration, from string) verdict {
	s := c.session
	cl := s.client
	cl.mu.Lock()
	defer cl.mu.Unlock()

	c.attempt.cancel()
	c.attempt.cancel = nil

	// One invalid run discredits the whole header, so the result then counts as having none.
	if result.HeaderErr == nil && result.Header != nil {
		for _, run := range result.Header.SourceOrderInfo {
			if result.HeaderErr == nil {
				result.HeaderErr = s.announce(run)
			}
		}
	}
	if result.HeaderErr != nil {
		cl.Counts.Malformed.Add(1)
		cl.log.Error("received malformed reply header", "method", c.Method, "replica", from, "err", result.HeaderErr)
		result.Header = nil
	}

	if h := result.Header; h != nil {
		s.order.LearnStable(h.SourceEpoch, h.Stable)
		s.advance()

		// A deposed primary's grant is not valid at its successor.
		if h.Granted && h.SourceEpoch == s.order.Epoch() {
			cl.primaryLink().recordGrant(c.Method, sent)
		}
	}

	c.reply = reply{header: result.Header, err: result.Err, sent: sent, size: result.Size}
	if c.stream != nil {
		c.stream.carrier = nil

		// A stream can outlast any lease, so its lease counts from a tick and not from its opening.
		if result.Header != nil && result.Header.OrderNum > 0 {
			c.reply.sent = cl.ticks.sentAt(result.Header.Tick)
			c.reply.ticked = true
		}
	}
	return c.apply(c.classify(&result))
}

// decide accepts, holds or retries a reply. Accepting requires the current epoch (the fencing
// rule) and all earlier order entries (the order-before-reply rule). At Stable, or once the reply's
// lease has expired (the primary lease rule), every required backup must also hold those entries.
func (c *call) decide(now time.Duration) verdict {
	h := c.reply.header
	s := c.session
	if !c.reply.late && c.reply.isLeaseExpired(now) {
		c.reply.late = true
		s.client.Counts.Expired.Add(1)
	}

	// After the lease, a takeover may have stopped waiting for this client, and omitted the reply's
	// entry. No takeover omits an entry that the backups hold. A retry would not help on a slow
	// link, where the same reply would be late again.
	needsBackups := c.isStable() || c.reply.late
	switch s.order.Accept(orderstate.Reply{
		Epoch: h.SourceEpoch, OrderNum: h.OrderNum, Number: h.RequiredSet, Stable: needsBackups && !h.HasQuorum,
	}) {
	case orderstate.Accept:
		// A restored store can renew a deposed primary's lease; see group.minEpoch.
		if uint64(s.order.Epoch()) >= s.client.group.minEpoch {
			return verdictAccept
		}
	case orderstate.Drop:
		s.client.Counts.Fenced.Add(1)
		return verdictRetry
	}

	if s.endErr != nil { // fail instead of waiting: an ended session receives no more order entries
		c.reply = reply{err: sessionError(s.number, s.endErr)}
		return verdictUnknown
	}
	if !c.reply.late {
		return verdictWait
	}

	// A deposed or unreachable primary never confirms the reply. Stop waiting if no stream can
	// bring the confirmation, or if the call must fail as stale.
	if s.client.primaryLink() == nil || c.isStale() {
		return verdictRetry
	}
	s.client.armKeepalive() // it may have stopped when the attempt ended
	return verdictWait
}

// isLeaseExpired reports whether the lease that the reply states has ended. A reply that a server
// interceptor produced without running the handler has neither a lease nor an orderNum.
func (r *reply) isLeaseExpired(now time.Duration) bool {
	left := time.Duration(r.header.LeaseRemainingUs) * time.Microsecond
	if r.ticked {
		left -= left / driftDivisor // allow for clock drift since the tick was sent
	}
	hasLease := left > 0 || r.header.OrderNum > 0
	return hasLease && now-r.sent >= left
}

// apply records and returns v. It delivers the reply on verdictAccept and delays it on verdictWait.
func (c *call) apply(v verdict) verdict {
	c.verdict = v
	switch v {
	case verdictAccept:
		c.accept()
	case verdictWait:
		c.hold()
	}
	return v
}

// accept delivers the pending reply, or the pending output of a streaming call.
func (c *call) accept() {
	c.session.client.keepalive.recordAnswer()
	c.session.client.budget.recordSuccess()
	c.session.client.backlog.recordSuccess()

	// A handler that returns understudy.RetryOnChange fails the call, and gives a time to wait.
	// A server interceptor may replace that error with a response. The header then still has
	// WaitMs, but the call has succeeded, and waiting would discard its response and repeat it.
	h := c.reply.header
	asksToWait := h != nil && h.WaitMs > 0 && c.reply.err != nil
	if asksToWait && c.stream == nil {
		c.beginSleep(time.Duration(h.WaitMs) * time.Millisecond)
	}

	// A streaming call continues until its final output.
	if c.stream == nil || !c.stream.acceptOutput(c.reply.header) {
		c.endLocked(endAccepted)
	}
}

// end ends a call whose reply was not accepted.
func (c *call) end(outcome callOutcome) {
	c.session.client.mu.Lock()
	defer c.session.client.mu.Unlock()
	c.endLocked(outcome)
}

// abandon ends a call whose goroutine is panicking or exiting.
func (c *call) abandon() {
	c.session.client.mu.Lock()
	defer c.session.client.mu.Unlock()
	c.cancelAttempt()
	c.dropWaiting()
	c.endLocked(endAbandoned)
}

package client

import (
	"cmp"
	"errors"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// orderRequestInterval is the minimum time between identical order requests.
const orderRequestInterval = 20 * time.Millisecond

// newEpoch switches to a newer epoch with primary p. It drops undelivered replies of older epochs,
// retries calls at p, and sends every replica the requests and order entries needed for takeover.
func (s *session) newEpoch(epoch orderstate.Epoch, p election.Member) {
	cl := s.client
	before := cl.primary

	// Every replica announces the epoch, and only the first announcement counts.
	if !s.order.NewEpoch(epoch) {
		return
	}

	cl.primary = p
	cl.keepalive.recordAnswer() // the old primary's silence must not count against p
	s.announced = 0             // no order entry of this epoch has arrived
	s.wakeAll()                 // p does not know the calls that wait for a change, so repeat them
	if !before.IsZero() && before != p {
		cl.Counts.Failovers.Add(1)
		cl.log.Info("primary changed", "primary", p.String(), "epoch", uint64(epoch), "previous", before.String())
	}

	// Cancel the attempts at the old primary, which may hang, so that their calls retry at p.
	// sess.prev leads to ended sessions that still have calls.
	for sess := s; sess != nil; sess = sess.prev {
		for c := range sess.inFlight {
			if c.attempt.epoch < epoch {
				c.cancelAttempt()
			}
		}
	}
	s.prev = s.prev.pruneDone()

	// The old primary may have failed before it relayed some requests, so send them to the backups
	// directly.
	s.frames.fanOutUpTo = s.frames.next() - 1
	s.recheckHeld() // drops the old primary's undelivered replies

	// Send each replica the unsent requests and the order entries, and then acknowledge the epoch.
	// The old primary gets all requests, because its stream has skipped those that were RPCs.
	for _, l := range cl.links {
		if l.session == s && l.up {
			l.reflect(l.peer.member == before)
		}
	}
	cl.broadcast()
}

// start records the log position at which the current epoch begins. It ends the session with
// DataLoss if the new primary's log lacks an entry that a delivered reply depended on.
//
// It is called when a replica reports that a takeover has finished. earlier lists the starts of
// previous epochs, which the client may have missed.
func (s *session) start(e *pb.EpochStart, earlier []orderstate.Start) error {
	if e.GetLevel() < 0 || e.GetLevel() > pb.Level_LEVEL_STABLE {
		return malformed("epoch %d has invalid level %d", e.GetEpoch(), e.GetLevel())
	}

	// An upgrade can raise the protocol with a new epoch. A client that is too old must stop before
	// it accepts any reply of that epoch.
	if p := e.GetClientProtocol(); p != 0 && !wire.Supports(s.client.protocol, p) {
		return errProtocol(s.client.protocol, p)
	}

	err := s.order.Start(orderstate.Epoch(e.GetEpoch()), orderstate.OrderNum(e.GetFirstOrderNum()),
		orderstate.OrderNum(e.GetStable()), earlier)
	var fenced *orderstate.FencedError
	var lost *orderstate.LostError
	switch {
	case err == nil:
		s.knownEpoch = orderstate.Epoch(e.GetEpoch())
		s.client.level = cmp.Or(e.GetLevel(), s.client.level) // a handover may have changed the group's level
		s.advance()
		return nil
	case errors.As(err, &fenced):
		return nil // ignore the start of an epoch that has already been superseded
	case errors.As(err, &lost):
		// The calls in flight fail with the session. There may be none, so the next call fails too.
		s.client.Counts.Lost.Add(1)
		s.client.loss = errLost(lost)
		s.client.log.Error("session ended with data loss", "session", s.number, "err", err)
		s.end(err)
		return err
	default:
		return malformed("%w", err)
	}
}

// announce records a run of consecutive order entries from the primary (FIG. 9, second loop).
func (s *session) announce(run orderstate.Announcement) error {
	if err := s.order.Receive(run); err != nil {
		return malformed("%w", err)
	}
	if run.Epoch == s.order.Epoch() {
		s.announced = max(s.announced, run.Last())
	}
	return nil
}

// advance drops frames and rechecks the replies that await delivery. Call it whenever the stable
// orderNum, the known order entries or the acknowledgements may have changed.
func (s *session) advance() {
	notify(s.closing)
	bytes := s.frames.bytes
	s.frames.sweep(s.order.Stable())
	if s.frames.bytes < bytes {
		s.wakeNext()
	}
	s.recheckHeld()
}

// end ends the session and starts to open a new one. The cause is either that the session has
// expired at the group (isUnknownSession), or that the group has lost data.
func (s *session) end(cause error) {
	if s.endErr != nil {
		return
	}

	cl := s.client
	s.endErr = cause

	if s.number == 0 {
		// The session has never opened. Release the calls that wait for that.
		close(s.begun)
	} else if isUnknownSession(cause) && cl.callerEpoch != 0 {
		// This is a calling group's session. Its former primary may have sent one-way calls, so ask
		// which were executed when the next session opens, even if none is queued here.
		cl.oneWay.expired = s
		cl.lastExpired = s
	} else if isUnknownSession(cause) && len(cl.oneWay.calls) > 0 {
		// Ask which of the queued one-way calls were executed, so that the others can be resent.
		cl.oneWay.expired = s
	}

	// Any cause but expiry may have undone one-way calls that had already finished.
	if !isUnknownSession(cause) {
		cl.oneWay.recordLoss(sessionError(s.number, cause))
	}

	close(s.ended)
	s.wakeAll() // the calls that wait for a change get no more notices in this session

	// After a data loss, the calls in flight fail at once. After an expiry, their attempts
	// continue, because the primary's answer may show that they were not executed.
	hasLostData := errors.As(cause, new(*orderstate.LostError)) || errors.As(cause, new(*replacedError)) ||
		errors.Is(cause, errRecovered)
	if hasLostData {
		for c := range s.inFlight {
			c.cancelAttempt()
		}
	}
	s.recheckHeld() // fails the calls whose replies still wait for order entries

	// The next session inherits the epoch, so that it accepts nothing from a deposed primary.
	next := newSession(cl)
	next.prev = s.pruneDone() // the ended sessions that still have calls
	next.order.NewEpoch(s.order.Epoch())
	cl.session = next

	// Each stream to a replica names its session when it opens, so the next session needs new ones.
	for _, l := range cl.links {
		l.sessionUnknown = false
		if l.restart != nil {
			l.restart()
		}
	}
	cl.broadcast()
}

// requestKind selects the admission limits that apply to a request.
type requestKind uint8

const (
	kindCall        requestKind = iota // a call, or a message of a streaming call
	kindRead                           // a read-only call, which is not retained
	kindPoisonInput                    // a message of a stream suspected of crashing primaries
)

// hasCapacity reports whether the session can admit a message of size bytes. While any call is
// suspected of crashing primaries, it admits only the messages of suspected streaming calls.
func (s *session) hasCapacity(size int, kind requestKind) bool {
	fits := kind == kindRead || s.frames.fits(size)
	return fits && (kind == kindPoisonInput || len(s.poison) == 0)
}

// wakeNext wakes the first call in the admission queue.
func (s *session) wakeNext() {
	if len(s.admissionQueue) == 0 {
		return
	}
	select {
	case s.admissionQueue[0] <- struct{}{}:
	default:
	}
}

// requestOrder is called periodically while c has a reply that is not yet safe to deliver. If the
// client lacks order entries up to the reply's, it asks the primary for them. Otherwise the reply
// waits for the backups, and the client asks how far the log is stable. That answer replaces the
// acknowledgement of a backup that cannot reach this client.
func (s *session) requestOrder(c *call, now time.Duration) {
	order := c.reply.header.OrderNum
	held := s.order.HeldUpTo() // the client has all entries up to here

	// At Stable the backups acknowledge without being asked, so give their disks some time. At a
	// lower level a reply waits for them only because it has outlasted the primary's lease. No
	// replica knows that, so ask at once.
	expectsAcks := held >= order && c.isStable()
	if expectsAcks && now-c.heldAt < orderRequestInterval {
		return
	}

	// Many held replies wait for the same entries, and one request serves them all.
	q := orderRequest{s.order.Epoch(), held, now}
	last := s.lastRequest
	isRepeat := q.epoch == last.epoch && q.held == last.held
	if isRepeat && now-last.at < orderRequestInterval {
		return
	}
	if s.sendOrderRequest(&pb.OrderRequest{Epoch: uint64(q.epoch), HeldUpTo: uint64(held), Stable: held >= order}) {
		s.lastRequest = q
	}
}

// requestStable asks the primary for the stable point, and to settle the abandoned requests.
func (s *session) requestStable() {
	s.sendOrderRequest(&pb.OrderRequest{Epoch: uint64(s.order.Epoch()), Stable: true})
}

// sendOrderRequest queues q for the primary. It returns false if the session has no stream to it.
//
// A request for the stable point also asks the primary to settle the abandoned requests, whose
// calls have ended with an unknown outcome, so that the client can drop them.
func (s *session) sendOrderRequest(q *pb.OrderRequest) bool {
	l := s.client.primaryLink()
	if l == nil || l.session != s {
		return false
	}
	if q.Stable && len(s.frames.abandoned) > 0 {
		q.Settle = s.frames.completed()
	}
	l.sender.requestOrder(q)
	return true
}

// envelopes returns the ranges of order entries that the client has received beyond held, the end
// of its gap-free prefix. It returns only as many as fit in a request header.
func (s *session) envelopes(held orderstate.OrderNum) (runs []orderstate.Announcement) {
	const maxEnvelopes = 16
	if s.announced <= held {
		return nil
	}
	all, _ := s.order.Multicast(0)
	for _, a := range all {
		if a.Epoch == s.order.Epoch() && a.First > held && len(runs) < maxEnvelopes {
			runs = append(runs, orderstate.Announcement{Envelope: a.Envelope})
		}
	}
	return runs
}

// endLocked removes the call from its session.
//
// It records the size of the reply that replicas keep for retries, which determines how soon the
// client tells them to discard it.
func (c *call) endLocked(outcome callOutcome) {
	s := c.session
	if len(s.poison) > 0 { // calls suspected of crashing primaries run alone; wake those that waited for c
		c.clearPoison()
		s.client.broadcast()
	}
	switch {
	case c.isReadOnly():
		s.reads.remove(c)
		delete(s.calls.reads, c)
		s.wakeNext()
		return
	case c.stream != nil:
		c.stream.finish(outcome)
		s.wakeNext()
		return
	}
	var order orderstate.OrderNum
	c.retained.replyBytes = max(c.reply.size, wire.SmallReply)
	if h := c.reply.header; h != nil {
		order = h.OrderNum
		c.retained.replyBytes = max(c.retained.replyBytes, int(h.LoggedKiB)<<10)
	}
	s.endRequest(c.retained, outcome, order)
	s.wakeNext()
}

// endRequest records how a request ended.
func (s *session) endRequest(r *retained, outcome callOutcome, order orderstate.OrderNum) {
	switch {
	case outcome == endAbandoned:
		s.client.armKeepalive() // which asks the primary to settle the request
	case outcome == endRejected || order == 0:
		s.discardAtBackups(r.frame.SeqNum)
	}
	// The size of an abandoned call's reply is unknown, and the low-water mark of a request that
	// was not ordered has freed no earlier reply. Both cases need a report.
	if outcome != endAccepted || order == 0 {
		r.replyBytes = lazyReportBytes
	}
	s.frames.end(r, outcome, order, s.order.Stable())
	s.scheduleReport()
}

// settle drops the abandoned requests among calls (the settlement rule).
func (s *session) settle(calls *pb.CompletedCalls) {
	isSettled := func(seqNum uint64) bool { return wire.IsCompleted(calls, seqNum) }
	for _, seqNum := range s.frames.dropAbandoned(isSettled) {
		s.discardAtBackups(seqNum)
	}
	s.wakeNext()
}

// discardAtBackups lets the backups free their copies of a request that no takeover can need. They
// would otherwise keep them until the primary orders a request with a higher low-water mark.
func (s *session) discardAtBackups(seqNum uint64) {
	for _, l := range s.client.links {
		if l.up && l.session == s && !l.isPrimary() && seqNum <= l.cursor.sent {
			l.sender.discard(seqNum)
		}
	}
}

// clearPoison removes the call from the session's list of calls suspected of crashing primaries.
func (c *call) clearPoison() {
	c.session.poison = slices.DeleteFunc(c.session.poison, func(other *call) bool { return other == c })
}

// dropWaiting removes the call from the list of calls with a held reply.
func (c *call) dropWaiting() {
	s := c.session
	if i := slices.Index(s.waiting, c); i >= 0 {
		s.waiting = slices.Delete(s.waiting, i, i+1)
	}
}

package client

import (
	"errors"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// maxFlying bounds the calls that haven't ended, so that a replica, which lets 1,000 RPCs of a
// session wait, refuses none; an attempt that was cut may still wait there.
const maxInFlight = 900

// askEvery is how often the primary is asked the same.
const orderRequestInterval = 20 * time.Millisecond

// newEpoch acknowledges an epoch (R9): replies not yet accepted are dropped, their calls go to the
// new primary at once, and every replica gets this source's answer (R12).
func (s *session) newEpoch(epoch orderstate.Epoch, p election.Member) {
	cl := s.client
	before := cl.primary
	if !s.order.NewEpoch(epoch) {
		return
	}
	cl.primary = p
	s.announced = 0
	if !before.IsZero() && before != p {
		cl.Counts.Failovers.Add(1)
		cl.log.Info("another primary", "primary", p.String(), "epoch", uint64(epoch), "was", before.String())
	}
	for sess := s; sess != nil; sess = sess.prev {
		for c := range sess.inFlight {
			if c.attempt.epoch < epoch {
				c.cancelAttempt()
			}
		}
	}
	s.prev = s.prev.pruneDone()
	s.frames.fanOutUpTo = s.frames.next() - 1 // who leads now hasn't been asked to pass them on
	s.recheckHeld()
	for _, l := range cl.links {
		if l.session == s && l.up {
			l.reflect(l.peer.member == before) // whose frames the RPCs carried
		}
	}
	cl.broadcast()
}

// start learns where the acknowledged epoch starts. A LostError ends the session (I5).
func (s *session) start(e *pb.EpochStart, earlier []orderstate.Start) error {
	if e.GetLevel() < 0 || e.GetLevel() > pb.Level_LEVEL_STABLE {
		return malformed("epoch %d is at level %d", e.GetEpoch(), e.GetLevel())
	}
	if p := e.GetProtocol(); p != 0 && !wire.Supports(s.client.protocol, p) { // nothing of the epoch is accepted
		return errProtocol(s.client.protocol, p)
	}
	err := s.order.Start(orderstate.Epoch(e.GetEpoch()), orderstate.OrderNum(e.GetFirstOrderNum()),
		orderstate.OrderNum(e.GetStable()), earlier)
	var fenced *orderstate.FencedError
	var lost *orderstate.LostError
	switch {
	case err == nil:
		s.knownEpoch = orderstate.Epoch(e.GetEpoch())
		s.client.level = max(s.client.level, e.GetLevel()) // before any reply of the epoch is accepted
		s.advance()
		return nil
	case errors.As(err, &fenced):
		return nil // old news; and NewEpoch comes before the start of its epoch
	case errors.As(err, &lost):
		s.client.Counts.Lost.Add(1)
		s.client.loss = errLost(lost)
		s.client.log.Error("the session is lost", "session", s.number, "err", err)
		s.end(err)
		return err
	default:
		return malformed("%w", err)
	}
}

// announce is FIG. 9's second loop for one announcement.
func (s *session) announce(run orderstate.Announcement) error {
	if err := s.order.Receive(run); err != nil {
		return malformed("%w", err)
	}
	if run.Epoch == s.order.Epoch() {
		s.announced = max(s.announced, run.Last())
	}
	return nil
}

// learned is called when the stable point, pendingRemoteOrder or the acknowledgements may have
// moved: frames are forgotten that nobody will need, which makes room for calls, and replies may be
// handed over.
func (s *session) advance() {
	bytes := s.frames.bytes
	s.frames.sweep(s.order.Stable(), s.framesAcked)
	if s.frames.bytes < bytes {
		s.wakeNext()
	}
	s.recheckHeld()
}

// framesHeld is up to where every member of the required set has acknowledged the session's frames;
// 0 if the set isn't known, or one of its members has no stream.
func (s *session) framesAcked() uint64 {
	number, members := s.order.Required()
	if number == 0 {
		return 0
	}
	held := s.frames.next() - 1
	for _, m := range members {
		i := slices.IndexFunc(s.client.links, func(l *Link) bool { return l.up && l.session == s && l.peer.id == m })
		if i < 0 {
			return 0
		}
		held = min(held, s.client.links[i].cursor.acked)
	}
	return held
}

// end ends the session; another one is opened in its place.
func (s *session) end(cause error) {
	if s.endErr != nil {
		return
	}
	cl := s.client
	s.endErr = cause
	if s.number == 0 {
		close(s.begun)
	} else if isUnknownSession(cause) && len(cl.oneWay.calls) > 0 {
		cl.oneWay.expired = s
	}
	if !isUnknownSession(cause) {
		cl.oneWay.recordLoss(sessionError(s.number, cause))
	}
	close(s.ended)
	if errors.As(cause, new(*orderstate.LostError)) || errors.As(cause, new(*replacedError)) ||
		errors.Is(cause, errRecovered) {
		for c := range s.inFlight {
			c.cancelAttempt()
		}
	}
	s.recheckHeld()
	next := newSession(cl)
	next.prev = s.pruneDone()
	next.order.NewEpoch(s.order.Epoch())
	cl.session = next
	for _, l := range cl.links {
		l.sessionUnknown = false
		if l.restart != nil {
			l.restart()
		}
	}
	cl.broadcast()
}

// entrant is what asks for room in a session.
type requestKind uint8

const (
	kindCall        requestKind = iota
	kindRead                    // a read-only call, which has no frame
	kindInput                   // a message of a streaming call
	kindPoisonInput             // the same, of one that is to be alone: it may need its messages to get on
)

// takes says whether the session has room for a message of so many bytes: for no other call's while
// one that may end its replica is to be alone.
func (s *session) hasCapacity(size int, kind requestKind) bool {
	room := kind == kindRead || s.frames.fits(size)
	switch kind {
	case kindPoisonInput:
		return room
	case kindInput:
		return room && len(s.poison) == 0
	default:
		return room && len(s.poison) == 0 && s.frames.unaryInFlight+len(s.reads) < maxInFlight
	}
}

// makeRoom lets whoever is first in line look again.
func (s *session) wakeNext() {
	if len(s.admissionQueue) == 0 {
		return
	}
	select {
	case s.admissionQueue[0] <- struct{}{}:
	default:
	}
}

// ask tells the primary that a reply waits for announcements (R1).
func (s *session) requestOrder(order orderstate.OrderNum, now time.Duration) {
	held := s.order.HeldUpTo()
	if held >= order {
		return // R1b: acknowledgements come by themselves
	}
	q := orderRequest{s.order.Epoch(), held, now}
	if last := s.lastRequest; q.epoch == last.epoch && q.held == last.held && now-last.at < orderRequestInterval {
		return
	}
	if s.sendOrderRequest(&pb.OrderRequest{Epoch: uint64(q.epoch), HeldUpTo: uint64(q.held)}) {
		s.lastRequest = q
	}
}

// askPrimary sends a question, if the primary has a stream of the session.
func (s *session) sendOrderRequest(q *pb.OrderRequest) bool {
	l := s.client.primaryLink()
	if l == nil || l.session != s {
		return false
	}
	l.sender.requestOrder(q)
	return true
}

// envelopes are those of destOrderInfo that HeldUpTo doesn't say already: announcements above a
// gap. A header has room for a few (R5); the streams carry them all.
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

// leave takes the call out of its session's flight.
func (c *call) endLocked(outcome callOutcome) {
	s := c.session
	if len(s.poison) > 0 { // who may be alone now, or none is left
		c.clearPoison()
		s.client.broadcast()
		defer s.wakeNext() // whichever way it leaves
	}
	switch {
	case c.isReadOnly():
		delete(s.reads, c)
		delete(s.calls.reads, c)
		s.wakeNext()
		return
	case c.stream != nil:
		c.stream.finish(outcome)
		s.wakeNext()
		return
	}
	var order orderstate.OrderNum
	if c.reply.header != nil {
		order = c.reply.header.OrderNum
	}
	if c.retained.replyBytes = c.reply.size; outcome == endAbandoned {
		c.retained.replyBytes = lazyReportBytes // who knows
	}
	s.endRequest(c.retained, outcome, order)
	s.scheduleReport()
	s.wakeNext()
}

// endRequest records how a request ended. An abandoned one is retained until every replica has it.
func (s *session) endRequest(r *retained, outcome callOutcome, order orderstate.OrderNum) {
	if outcome == endAbandoned {
		s.fanOut(r.frame.SeqNum, false)
	}
	s.frames.end(r, outcome, order, s.order.Stable())
}

// trust takes the call out of the suspects (poison.go).
func (c *call) clearPoison() {
	c.session.poison = slices.DeleteFunc(c.session.poison, func(other *call) bool { return other == c })
}

// dropWaiting takes the call out of those that hold a reply.
func (c *call) dropWaiting() {
	s := c.session
	if i := slices.Index(s.waiting, c); i >= 0 {
		s.waiting = slices.Delete(s.waiting, i, i+1)
	}
}

package source

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// This file has calls that share their session's stream to the primary: their frames go there as
// they go to every replica, many in one message, and so do the replies. Only a call's first attempt
// is made so, and only while nothing is amiss: whatever comes between, an RPC goes on with it.

// shares begins the call's first attempt on the session's stream, and says whether it can.
func (s *session) shares(k *call) bool {
	l := s.of.toPrimary()
	if k.Shares == nil || k.reads() || l == nil || l.session != s || !l.takesCalls || l.sender.answer != 0 ||
		!l.cursor.isFlushed() || len(s.suspects) > 0 || len(k.Message) > wire.MaxInMessage {
		return false
	}
	if deadline, ok := k.ctx.Deadline(); ok {
		k.retained.frame.TimeoutUs = uint64(max(time.Until(deadline)/time.Microsecond, 1))
	}
	k.retained.frame.After = k.predecessor()
	k.try = try{epoch: s.source.Epoch(), link: l}
	k.wake = make(chan struct{}, 1)
	k.attempted()
	l.sender.hurry()
	return true
}

// replied takes the replies to calls that share the stream.
func (l *Link) replied(s *session, r *pb.Replies) {
	if r == nil {
		return
	}
	sent := s.of.ticks.when(r.GetCommon().GetTick())
	headers := make([]wire.Header, len(r.Replies))
	for i, one := range r.Replies {
		k := s.frames.callOf(one.GetSeqNum())
		if k == nil || k.stream != nil || k.try.link != l { // its caller has gone, or an RPC goes on with it
			continue
		}
		h := &headers[i]
		*h = commonHeader(r.GetCommon())
		h.OrderNum, h.Refusal = orderstate.OrderNum(one.GetOrderNum()), one.GetRefusal()
		if one.GetForeign() {
			h.SourceEpoch = 0
		}
		l.answered(k, h, one, sent)
	}
}

// answered judges the reply to a call that shares the stream.
func (l *Link) answered(k *call, h *wire.Header, r *pb.Reply, sent time.Duration) {
	if r.GetAlone() {
		k.try.fetch = true
		k.session.withdraw(k)
		return
	}
	k.try.link = nil
	a := Arrival{Header: h, Sent: true}
	a.Failure, a.Err = k.Shares.Answered(r, h)
	k.reply = reply{header: h, err: a.Err, sent: sent, ticked: true, size: len(r.GetMessage())}
	switch k.verdict = k.judge(&a); k.verdict {
	case verdictWait:
		k.holds() // the caller's goroutine waits, and asks
	case verdictAccept:
		k.accepts()
		k.handed = true
	}
	notify(k.wake)
}

// parted is called when a link's stream has ended, in order or not.
func (l *Link) parted(s *session, inOrder bool) {
	for k := range s.frames.inFlight {
		if k.try.link != l {
			continue
		}
		if l.hasSent(k) && !inOrder {
			k.brokeOff()
		}
		k.session.withdraw(k)
	}
}

// awaitShared waits for what becomes of the call's attempt on the session's stream; verdictWait: a
// reply is held.
func (s *session) awaitShared(k *call) verdict {
	select {
	case <-k.wake:
		if k.handed {
			return verdictAccept
		}
	case <-k.ctx.Done():
	case <-s.of.ctx.Done():
	}
	s.of.mu.Lock()
	defer s.of.mu.Unlock()
	switch l := k.try.link; {
	case k.handed:
		return verdictAccept
	case l != nil: // nothing has come
		if s.withdraw(k); l.hasSent(k) {
			l.sender.cancelled = append(l.sender.cancelled, k.seqNum)
			l.sender.notify()
		}
		return verdictEnded
	case k.verdict == verdictAccept: // it was held
		k.accepts()
	}
	return k.verdict
}

// callOf is the unary call in flight with a seqNum; nil if there is none.
func (f *frames) callOf(seqNum uint64) *call {
	if seqNum < f.base || seqNum >= f.next() {
		return nil
	}
	return f.list[seqNum-f.base].call
}

package client

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// muxCall returns the call that waits for a reply on l, or nil if it has ended or is being retried.
func (l *Link) muxCall(id uint64) *call {
	c := l.session.callOf(id)
	if c == nil || c.stream != nil || c.attempt.link != l {
		return nil
	}
	return c
}

// handleReplies processes the replies to multiplexed calls in a message.
func (l *Link) handleReplies(msg *pb.AttachResponse) error {
	if chunk := msg.ReplyChunk; chunk != nil && l.muxCall(chunk.GetCallId()) != nil {
		if err := l.chunks.Add(chunk); err != nil {
			return malformed("%w", err)
		}
	}
	s := l.session
	r := msg.Replies
	if r == nil {
		return nil
	}
	common := r.GetCommon()
	sent := s.client.ticks.sentAt(common.GetTick())
	headers := make([]wire.Header, len(r.Replies))
	for i, one := range r.Replies {
		c := l.muxCall(one.GetCallId())
		if c == nil {
			continue
		}
		if err := l.chunks.Complete(one); err != nil {
			return malformed("%w", err)
		}
		h := &headers[i]
		*h = wire.Header{SourceEpoch: orderstate.Epoch(common.GetSourceEpoch()),
			FirstOrderNum: orderstate.OrderNum(common.GetFirstOrderNum()), RequiredSet: common.GetRequiredSet()}
		h.SetLeaseRemaining(time.Duration(common.GetLeaseRemainingUs()) * time.Microsecond)
		h.OrderNum = orderstate.OrderNum(one.GetOrderNum())
		h.RejectReason = one.GetRejectReason()
		h.Moved = one.GetMoved()
		h.Retryable = one.GetRetryable()
		h.WaitMs = one.GetWaitMs()
		h.LoggedKiB = wire.ClampKiB(uint64(one.GetLoggedKib()))
		if one.GetFromInterceptor() {
			*h = wire.Header{} // as for an RPC without a valid trailer
		}
		l.handleReply(c, h, one, sent)
	}
	return nil
}

// handleReply classifies the reply to a multiplexed call and wakes its caller.
func (l *Link) handleReply(c *call, h *wire.Header, r *pb.Reply, sent time.Duration) {
	if r.GetNeedsRpc() {
		// The primary has not executed this attempt, and asks for a separate RPC instead.
		c.attempt.refused = true
		c.session.withdrawMux(c)
		return
	}

	c.attempt.link = nil
	a := AttemptResult{Header: h, Sent: true}
	a.Failure, a.Err = c.Mux.HandleReply(r, h)
	c.reply = reply{header: h, err: a.Err, sent: sent, ticked: true, size: len(r.GetMessage())}
	if c.apply(c.classify(&a)) == verdictWait {
		c.session.wakeHeldLater()
		return
	}
	c.delivered = c.verdict == verdictAccept
	c.resume()
}

// wakeHeldLater wakes the multiplexed calls whose replies are still held after orderRequestDelay.
// At Stable most replies are held briefly, and this saves each of them a timer and a wakeup.
//
// A held reply is not yet safe to deliver. Once woken, its call asks the primary for what it lacks.
// attempt.blocked is set until the first wakeup.
func (s *session) wakeHeldLater() {
	if s.wakePending {
		return
	}
	s.wakePending = true
	time.AfterFunc(orderRequestDelay, func() {
		s.client.mu.Lock()
		defer s.client.mu.Unlock()
		s.wakePending = false
		for _, c := range s.waiting {
			if c.attempt.blocked {
				c.resume()
			}
		}
	})
}

// withdrawCalls makes the multiplexed calls of an ended stream retry as RPCs.
//
// Unless the replica has closed the stream gracefully, each call that was sent may have crashed it.
func (l *Link) withdrawCalls(s *session, graceful bool) {
	for c := range s.inFlight {
		if c.attempt.link != l {
			continue
		}
		if l.hasSent(c) && !graceful {
			c.recordCrash()
		}
		c.session.withdrawMux(c)
	}
}

// callOf returns the call in flight with the given call ID, or nil.
func (s *session) callOf(id uint64) *call {
	if id >= wire.MinReadID {
		return s.reads.open[id]
	}
	return s.frames.callOf(id)
}

// callOf returns the call in flight with the given seqNum, or nil.
func (f *frames) callOf(seqNum uint64) *call {
	if seqNum < f.base || seqNum >= f.next() {
		return nil
	}
	return f.list[seqNum-f.base].call
}

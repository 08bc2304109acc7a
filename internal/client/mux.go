package client

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// This file has calls that share their session's stream to the primary: their frames go there as
// they go to every replica, many in one message, and so do the replies. Only a call's first attempt
// is made so, and only while nothing is amiss: whatever comes between, an RPC goes on with it.

// replied takes the replies to calls that share the stream.
func (l *Link) handleReplies(s *session, r *pb.Replies) {
	if r == nil {
		return
	}
	sent := s.client.ticks.sentAt(r.GetCommon().GetTick())
	headers := make([]wire.Header, len(r.Replies))
	for i, one := range r.Replies {
		c := s.frames.callOf(one.GetSeqNum())
		if c == nil || c.stream != nil || c.attempt.link != l { // its caller has gone, or an RPC goes on with it
			continue
		}
		h := &headers[i]
		*h = commonHeader(r.GetCommon())
		h.OrderNum, h.RejectReason = orderstate.OrderNum(one.GetOrderNum()), one.GetRejectReason()
		if one.GetFromInterceptor() {
			h.SourceEpoch = 0
		}
		l.handleReply(c, h, one, sent)
	}
}

// answered judges the reply to a call that shares the stream.
func (l *Link) handleReply(c *call, h *wire.Header, r *pb.Reply, sent time.Duration) {
	if r.GetFetchByRpc() {
		c.attempt.fetch = true
		c.session.withdrawMux(c)
		return
	}
	c.attempt.link = nil
	a := AttemptResult{Header: h, Sent: true}
	a.Failure, a.Err = c.Mux.HandleReply(r, h)
	c.reply = reply{header: h, err: a.Err, sent: sent, ticked: true, size: len(r.GetMessage())}
	c.delivered = c.apply(c.classify(&a)) == verdictAccept
	notify(c.wake)
}

// parted is called when a link's stream has ended, in order or not.
func (l *Link) withdrawCalls(s *session, graceful bool) {
	for c := range s.frames.inFlight {
		if c.attempt.link != l {
			continue
		}
		if l.hasSent(c) && !graceful {
			c.recordCrash()
		}
		c.session.withdrawMux(c)
	}
}

// callOf is the unary call in flight with a seqNum; nil if there is none.
func (f *frames) callOf(seqNum uint64) *call {
	if seqNum < f.base || seqNum >= f.next() {
		return nil
	}
	return f.list[seqNum-f.base].call
}

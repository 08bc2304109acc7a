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
	k.handed = k.apply(k.judge(&a)) == verdictAccept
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

// callOf is the unary call in flight with a seqNum; nil if there is none.
func (f *frames) callOf(seqNum uint64) *call {
	if seqNum < f.base || seqNum >= f.next() {
		return nil
	}
	return f.list[seqNum-f.base].call
}

package client

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// An Arrival is how an attempt has ended.
type AttemptResult struct {
	Header    *wire.Header // what a replica's middleware has signed; nil: nothing
	HeaderErr error        // why a header that has come can't be read
	Err       error        // the attempt's own; nil with a response
	Failure   Failure      // of which kind that is
	Sent      bool         // the request may have been sent
	Size      int          // bytes of the response's message
}

// judge is the first look at an attempt's end.
func (c *call) classify(result *AttemptResult) verdict {
	s, h := c.session, c.reply.header
	headerless := h == nil || h.SourceEpoch == 0 && h.RejectReason == pb.RejectReason_REJECT_REASON_UNSPECIFIED
	// or its reply was lost here: it was too large, perhaps
	if headerless || h.OrderNum > 0 && h.Code == 0 && c.reply.err != nil {
		c.reply.header = nil
		return c.classifyHeaderless(result)
	}
	fenced := h.SourceEpoch != 0 && h.SourceEpoch < s.order.Epoch()
	if fenced {
		s.client.Counts.Fenced.Add(1)
	}
	maybeExecutedBefore := c.maybeExecuted
	c.maybeExecuted = true
	switch {
	case h.RejectReason == pb.RejectReason_REJECT_REASON_NOT_PRIMARY: // or no longer: it may have been
		return verdictRetry
	case fenced: // R9
		return verdictRetry
	case h.RejectReason == pb.RejectReason_REJECT_REASON_UNKNOWN_SESSION:
		s.end(errUnknownSession)
		if !maybeExecutedBefore {
			return verdictNewSession
		}
		c.reply.err = errSessionExpired(s.number)
		return verdictUnknown
	case h.RejectReason == pb.RejectReason_REJECT_REASON_UNDER_REPLICATED:
		if maybeExecutedBefore && !c.isReadOnly() || c.OneWay != nil {
			return verdictRetry
		}
		c.maybeExecuted = false
		return verdictRejected
	case h.RejectReason == pb.RejectReason_REJECT_REASON_RETRY_ORDERED && c.isReadOnly():
		return verdictRetryOrdered
	case h.RejectReason == pb.RejectReason_REJECT_REASON_ANSWERED && c.stream != nil && s.knownEpoch < s.order.Epoch():
		return verdictRetry // its opening is lost: where the epoch starts says so, and is on its way
	case h.RejectReason != pb.RejectReason_REJECT_REASON_UNSPECIFIED: // answered, which can't be
		if s.client.callerEpoch == 0 { // else another replica speaks for the group by now, and has made the call
			s.client.log.Error("the group has no reply for a call in flight", "session", s.number, "seqNum", c.seqNum,
				"outstanding", c.outstanding, "mark", s.frames.lowWater, "issuedBefore", maybeExecutedBefore, "err", c.reply.err)
		}
		c.reply.err = errReplyDiscarded(s.number, c.seqNum)
		return verdictUnknown
	case c.stream != nil && h.OrderNum > 0 && h.Number != c.stream.accepted+1: // what came before is lost
		return verdictRetry
	case h.OrderNum == 0 && c.reply.err != nil && c.isRetryable(result.Failure):
		return verdictRetry
	case h.OrderNum == 0 && c.reply.err != nil:
		switch result.Failure {
		case FailureCanceled: // the RPC ended there, perhaps after its turn; or it is an interceptor's own
			return c.checkCanceled(verdictUnknown)
		case FailureUnavailable, FailureExhausted:
			return verdictRejected
		}
		if maybeExecutedBefore {
			return verdictUnknown
		}
		return verdictRejected // refused before its turn
	}
	return c.decide(s.client.elapsed())
}

// foreign judges an end that no replica's middleware has signed.
func (c *call) classifyHeaderless(result *AttemptResult) verdict {
	c.maybeExecuted = c.maybeExecuted || result.Sent
	r := &c.reply
	switch {
	case r.err == nil:
		r.err = errNoHeader(c.Method, result.HeaderErr)
		return verdictUnknown
	case result.Failure == FailureUnavailable && c.ctx.Err() == nil: // a connection, or a replica, that is gone
		if result.Sent && !c.attempt.canceled {
			c.recordCrash()
		}
		return verdictRetry
	case result.Failure == FailureCanceled && c.OneWay != nil: // a timeout applies to one attempt only
		return c.checkCanceled(verdictRetry)
	}
	v := verdictUnknown
	if !c.maybeExecuted {
		v = verdictRejected
	}
	// an interceptor's: of the server, before ours, or of the client, after ours
	if v = c.checkCanceled(v); v == verdictUnknown || v == verdictRejected {
		r.err = errExternal(r.err)
	}
	return v
}

// expired judges an error that this source itself may have caused: v if it hasn't.
func (c *call) checkCanceled(v verdict) verdict {
	switch {
	case c.ctx.Err() != nil, c.session.client.ctx.Err() != nil:
		return verdictCanceled
	case c.attempt.canceled:
		return verdictRetry
	default:
		return v
	}
}

// commonHeader is what the header of everything in one message has.
func commonHeader(c *pb.Header) (h wire.Header) {
	h = wire.Header{SourceEpoch: orderstate.Epoch(c.GetSourceEpoch()),
		FirstOrderNum: orderstate.OrderNum(c.GetFirstOrderNum()), RequiredSet: c.GetRequiredSet()}
	h.SetLeaseRemaining(time.Duration(c.GetLeaseRemainingUs()) * time.Microsecond)
	return h
}

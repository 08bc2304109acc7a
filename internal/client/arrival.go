package client

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// An Arrival is how an attempt has ended.
type Arrival struct {
	Header  *wire.Header // what a replica's middleware has signed; nil: nothing
	Bad     error        // why a header that has come can't be read
	Err     error        // the attempt's own; nil with a response
	Failure Failure      // of which kind that is
	Sent    bool         // the request may have been sent
	Size    int          // bytes of the response's message
}

// judge is the first look at an attempt's end.
func (k *call) judge(a *Arrival) verdict {
	s, h := k.session, k.reply.header
	unsigned := h == nil || h.SourceEpoch == 0 && h.Refusal == pb.Refusal_REFUSAL_UNSPECIFIED
	// or its reply was lost here: it was too large, perhaps
	if unsigned || h.OrderNum > 0 && h.Code == 0 && k.reply.err != nil {
		k.reply.header = nil
		return k.foreign(a)
	}
	fenced := h.SourceEpoch != 0 && h.SourceEpoch < s.source.Epoch()
	if fenced {
		s.of.Counts.Fenced.Add(1)
	}
	before := k.maybe
	k.maybe = true
	switch {
	case h.Refusal == pb.Refusal_REFUSAL_NOT_PRIMARY: // or no longer: it may have been
		return verdictRetry
	case fenced: // R9
		return verdictRetry
	case h.Refusal == pb.Refusal_REFUSAL_UNKNOWN_SESSION:
		s.end(errUnknownSession)
		if !before {
			return verdictMove
		}
		k.reply.err = errDisowned(s.number)
		return verdictUnknown
	case h.Refusal == pb.Refusal_REFUSAL_UNDER_REPLICATED:
		if before && !k.reads() || k.OneWay != nil {
			return verdictRetry
		}
		k.maybe = false
		return verdictRefused
	case h.Refusal == pb.Refusal_REFUSAL_ORDER_IT && k.reads():
		return verdictOrder
	case h.Refusal == pb.Refusal_REFUSAL_ANSWERED && k.stream != nil && s.told < s.source.Epoch():
		return verdictRetry // its opening is lost: where the epoch starts says so, and is on its way
	case h.Refusal != pb.Refusal_REFUSAL_UNSPECIFIED: // answered, which can't be
		if s.of.speaksIn == 0 { // else another replica speaks for the group by now, and has made the call
			s.of.log.Error("the group has no reply for a call in flight", "session", s.number, "seqNum", k.seqNum,
				"outstanding", k.outstanding, "mark", s.frames.mark, "issuedBefore", before, "err", k.reply.err)
		}
		k.reply.err = errAnswered(s.number, k.seqNum)
		return verdictUnknown
	case k.stream != nil && h.OrderNum > 0 && h.Number != k.stream.heard+1: // what came before is lost
		return verdictRetry
	case h.OrderNum == 0 && k.reply.err != nil && k.retriesAfter(a.Failure):
		return verdictRetry
	case h.OrderNum == 0 && k.reply.err != nil:
		switch a.Failure {
		case FailureExpired: // the RPC ended there, perhaps after its turn; or it is an interceptor's own
			return k.expired(verdictUnknown)
		case FailureGone, FailureFull:
			return verdictRefused
		}
		if before {
			return verdictUnknown
		}
		return verdictRefused // refused before its turn
	}
	return k.decide(s.of.elapsed())
}

// foreign judges an end that no replica's middleware has signed.
func (k *call) foreign(a *Arrival) verdict {
	k.maybe = k.maybe || a.Sent
	r := &k.reply
	switch {
	case r.err == nil:
		r.err = errNoHeader(k.Method, a.Bad)
		return verdictUnknown
	case a.Failure == FailureGone && k.ctx.Err() == nil: // a connection, or a replica, that is gone
		if a.Sent && !k.try.cut {
			k.brokeOff()
		}
		return verdictRetry
	case a.Failure == FailureExpired && k.OneWay != nil: // a timeout applies to one attempt only
		return k.expired(verdictRetry)
	}
	v := verdictUnknown
	if !k.maybe {
		v = verdictRefused
	}
	// an interceptor's: of the server, before ours, or of the client, after ours
	if v = k.expired(v); v == verdictUnknown || v == verdictRefused {
		r.err = errForeign(r.err)
	}
	return v
}

// expired judges an error that this source itself may have caused: v if it hasn't.
func (k *call) expired(v verdict) verdict {
	switch {
	case k.ctx.Err() != nil, k.session.of.ctx.Err() != nil:
		return verdictEnded
	case k.try.cut:
		return verdictRetry
	default:
		return v
	}
}

// commonHeader is what the header of everything in one message has.
func commonHeader(c *pb.Header) (h wire.Header) {
	h = wire.Header{SourceEpoch: orderstate.Epoch(c.GetSourceEpoch()),
		FirstOrderNum: orderstate.OrderNum(c.GetFirstOrderNum()), RequiredSet: c.GetRequiredSet()}
	h.SetAuthority(time.Duration(c.GetAuthorityUs()) * time.Microsecond)
	return h
}

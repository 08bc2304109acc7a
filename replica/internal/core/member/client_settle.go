package member

import (
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A client does not know whether a request that it has abandoned was ordered, so it retains the
// request for a takeover. The primary settles such requests (the settlement rule): it orders none
// of them any more, and confirms that once all entries up to that moment are stable.
//
// The backups' acknowledgements cannot replace this rule, because a backup drops the requests that
// exceed the session's quota. Neither can the next request's low-water mark, because a full retry
// buffer admits no next request.
//
// A calling group's next primary resends the calls that its predecessor has abandoned. A replica
// therefore forgets the settlement when that primary's stream attaches, and a calling group sends
// no attempt to a replica before its welcome.

// settlement is a client's request to settle calls. The zero value is none.
type settlement struct {
	calls *pb.CompletedCalls
	last  orderstate.OrderNum // none of the calls has a later entry
}

// beginSettlement stops p from ordering calls, which may be nil. It ignores them while an earlier
// settlement is pending, which could otherwise be postponed indefinitely. The client asks again.
func (cs *SessionStream) beginSettlement(p *orderstate.Primary, calls *pb.CompletedCalls) {
	cs.confirmSettlement(p)
	info := cs.m.clients.known[cs.session]
	if calls == nil || info == nil || cs.settlement.calls != nil {
		return
	}
	if cs.callerEpoch < info.callerEpoch { // the calling group's new primary may resend these calls
		return
	}
	info.settled = calls
	cs.settlement = settlement{calls: calls, last: p.Last()}
}

// confirmSettlement answers the pending settlement, if its entries are stable.
func (cs *SessionStream) confirmSettlement(p *orderstate.Primary) {
	if cs.settlement.calls != nil && p.Stable() >= cs.settlement.last {
		cs.out.enqueue().Settled = cs.settlement.calls
		cs.settlement = settlement{}
	}
}

// isSettled reports whether a request is not ordered, and must not be.
func (pr *Primary) isSettled(id orderstate.MessageID) bool {
	info := pr.m.clients.known[id.Session]
	return info != nil && wire.IsCompleted(info.settled, uint64(id.SeqNum)) &&
		pr.state.Classify(id, 0) == orderstate.Fresh
}

// discardFrames frees a backup's copies of requests that the client no longer retains.
func (cs *SessionStream) discardFrames(seqNums []uint64) {
	bk := cs.m.backup()
	if bk == nil || len(seqNums) == 0 {
		return
	}
	for _, q := range seqNums {
		bk.state.Discard(orderstate.MessageID{Session: cs.session, SeqNum: orderstate.SeqNum(q)})
	}
	cs.m.clients.updateBudget()
}

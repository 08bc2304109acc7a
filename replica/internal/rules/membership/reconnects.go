package membership

import (
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

// reconnects counts the streams that a member has opened while it owed the same acknowledgement. If
// the network drops large packets, each stream stalls at the same point, and the member replaces it
// in time to avoid a heartbeat timeout.
type reconnects struct {
	awaited awaitedAck
	since   time.Duration // when it opened the first of them
	count   int
}

// awaitedAck is the first entry that a member has not acknowledged or, if there is none, the first
// read round. The zero value means that the primary waits for nothing.
type awaitedAck struct {
	entry orderstate.OrderNum
	round orderstate.ReadRound
}

// awaitedFrom returns the acknowledgement that p owes the primary next.
func (tr *Tracker) awaitedFrom(p *Peer) awaitedAck {
	if held, _ := tr.order.Acknowledged(p.ID); held < tr.order.Last() {
		return awaitedAck{entry: held + 1}
	}
	if round := tr.order.AcknowledgedRound(p.ID); round < tr.order.LastRound() {
		return awaitedAck{round: round + 1}
	}
	return awaitedAck{}
}

// countReconnect records that p has opened a stream. The count starts again if p has made progress
// since its last one. Nothing is counted if p owes no acknowledgement, or has yet to send its first
// one in this epoch (inEpoch is false). See isReconnectingInVain for the use of the count.
func (tr *Tracker) countReconnect(p *Peer, now time.Duration) {
	switch awaited := tr.awaitedFrom(p); {
	case awaited == awaitedAck{} || !p.inEpoch:
		p.reconnects = reconnects{}
	case awaited == p.reconnects.awaited:
		p.reconnects.count++
	default:
		p.reconnects = reconnects{awaited, now, 1}
	}
}

// isReconnectingInVain reports whether a member's repeated reconnects have brought no progress. It
// is false for a retained member, which must keep its stream for long enough to catch up.
func (tr *Tracker) isReconnectingInVain(p *Peer, now time.Duration) bool {
	if p.retained || tr.awaitedFrom(p) != p.reconnects.awaited {
		p.reconnects = reconnects{}
	}
	return p.reconnects.count > 1 && now-p.reconnects.since > tr.timeouts.Witness()
}

package membership

import (
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

// reconnects counts the streams that a member has opened while it lacked the same entry. If the
// network drops large packets, each stream stalls at that entry, and the member replaces it in time
// to avoid a heartbeat timeout.
type reconnects struct {
	held  orderstate.OrderNum // what the member had acknowledged
	since time.Duration       // when it opened the first of them
	count int
}

func (tr *Tracker) countReconnect(p *Peer, now time.Duration) {
	switch held, _ := tr.order.Acknowledged(p.ID); {
	case held >= tr.order.Last() || !p.inEpoch:
		p.reconnects = reconnects{}
	case p.reconnects.count > 0 && p.reconnects.held == held:
		p.reconnects.count++
	default:
		p.reconnects = reconnects{held, now, 1}
	}
}

// isReconnectingInVain reports whether a member's repeated reconnects have not advanced its log. It
// is false for a retained member, which must keep its stream for long enough to catch up.
func (tr *Tracker) isReconnectingInVain(p *Peer, now time.Duration) bool {
	if held, _ := tr.order.Acknowledged(p.ID); p.retained || held != p.reconnects.held {
		p.reconnects = reconnects{}
	}
	return p.reconnects.count > 1 && now-p.reconnects.since > tr.timeouts.Witness()
}

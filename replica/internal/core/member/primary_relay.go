package member

import (
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

// The clients of a busy primary send their requests only to it, and it relays them to the backups
// together with their order. This saves each client one write for each backup.

// setRelay is called when the session's request q reaches the primary. relay means that the client
// has not sent it to the backups, so the primary must.
//
// One boundary records that for all requests: the primary relays those from s.relayFrom on, or none
// if that is 0. This suffices because a client that sends q to the backups has also sent them all
// earlier requests.
func (s *sessionInfo) setRelay(q orderstate.SeqNum, relay bool) {
	if s == nil || q == 0 { // an unknown session, or a read, which the backups do not need
		return
	}

	// Requests can arrive out of order, so move the boundary only if q is on the wrong side of it.
	isRelayed := s.relayFrom != 0 && q >= s.relayFrom
	switch {
	case relay && !isRelayed:
		s.relayFrom = q
	case !relay && isRelayed:
		s.relayFrom = q + 1
	}
}

func (s *sessionInfo) shouldRelay(q orderstate.SeqNum) bool {
	return s != nil && s.relayFrom != 0 && q >= s.relayFrom
}

// relayedMessages returns the requests among the given entries that the primary must relay.
func (cl *clients) relayedMessages(order []orderstate.Ordered) (ids []orderstate.MessageID) {
	for _, o := range order {
		if o.Kind == orderstate.Request && !o.HasOutcome && cl.known[o.Session].shouldRelay(o.SeqNum) {
			ids = append(ids, o.Message())
		}
	}
	return ids
}

// relay queues a request that only the primary received, for the next SendNull to forward. mayDelay
// schedules a delayed SendNull. Backups that the client cannot reach were already sent the request.
func (b *Backups) relay(r *Request, mayDelay bool) {
	if !b.m.clients.known[r.Session].shouldRelay(r.SeqNum) {
		return
	}
	b.m.Stats.Relayed.Add(1)
	for _, bs := range b.streams {
		if bs.isJoining() || b.pr.state.AttachedAt(bs.peer.ID, r.Session) {
			bs.relayed = append(bs.relayed, r.MessageID)
		}
	}
	if mayDelay && !b.relayPending {
		b.relayPending = true
		signal(b.RelayDue)
	}
}

// sendRelayed queues the relayed requests. It skips joiners, which receive all requests anyway, and
// backups with a half-full queue, which fetch them later.
func (bs *BackupStream) sendRelayed(b *Backups) {
	for _, id := range bs.relayed {
		if !bs.isJoining() && !bs.isBacklogged() {
			b.sendMessage(bs, id)
		}
	}
	bs.relayed = bs.relayed[:0]
}

// isRelayed reports whether the primary has recently relayed a request of this session. If so, a
// missing request does not indicate a problem with the client's stream.
func (cs *SessionStream) isRelayed(now time.Duration) bool {
	return cs.lastRelayAt != 0 && now-cs.lastRelayAt < relayTimeout
}

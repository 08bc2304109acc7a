package member

import (
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

// A low-rate client sends its requests only to the primary, which relays them to the backups
// together with their order. This saves the client one write for each backup.

// says notes whether a request is to be passed on. A source that sends one to every replica sends
// them those before it, too.
func (s *sessionInfo) setRelay(q orderstate.SeqNum, relay bool) {
	switch {
	case s == nil || q == 0:
	case relay && (s.relayFrom == 0 || q < s.relayFrom):
		s.relayFrom = q
	case !relay && s.relayFrom != 0 && q >= s.relayFrom:
		s.relayFrom = q + 1
	}
}

// passesOn says whether one is.
func (s *sessionInfo) shouldRelay(q orderstate.SeqNum) bool {
	return s != nil && s.relayFrom != 0 && q >= s.relayFrom
}

// passedOn names the messages of an order that the primary was to pass on.
func (cl *clients) relayedMessages(order []orderstate.Ordered) (ids []orderstate.MessageID) {
	for _, o := range order {
		if o.Kind == orderstate.Request && cl.known[o.Session].shouldRelay(o.SeqNum) {
			ids = append(ids, o.Message())
		}
	}
	return ids
}

// passOn lets the backups have a message that has just been ordered, if its source sends it to
// nobody else (R17): with the order, which nothing else pushes if it lingers. Who doesn't hear the
// source has it already.
func (tr *Tracker) relay(r *Request, mayDelay bool) {
	if !r.info.shouldRelay(r.SeqNum) {
		return
	}
	tr.m.Stats.Relayed.Add(1)
	for _, p := range tr.peers {
		if bs := p.stream; bs != nil && (bs.isJoining() || tr.pr.state.AttachedAt(p.id, r.Session)) {
			bs.relayed = append(bs.relayed, r.MessageID)
		}
	}
	if mayDelay && !tr.relayPending {
		tr.relayPending = true
		signal(tr.RelayDue)
	}
}

// sendPassedOn queues what is to be passed on. A joiner has all messages with the order. Who takes
// little of what is queued fetches the rest.
func (bs *BackupStream) sendRelayed(tr *Tracker) {
	for _, id := range bs.relayed {
		if !bs.isJoining() && bs.out.size < bs.maxQueued/2 {
			tr.sendMessage(bs, id)
		}
	}
	bs.relayed = bs.relayed[:0]
}

// isPassedOn says whether the primary passes on the session's messages, as far as this backup can
// tell: then it isn't the source's stream that lacks them (R17).
func (cs *ClientStream) isRelayed(now time.Duration) bool {
	return cs.lastRelayAt != 0 && now-cs.lastRelayAt < relayTimeout
}

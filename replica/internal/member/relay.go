package member

import (
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

// A low-rate client sends its requests only to the primary, which relays them to the backups
// together with their order. This saves the client one write for each backup.

// says notes whether a request is to be passed on. A source that sends one to every replica sends
// them those before it, too.
func (s *knownSession) says(q orderstate.SeqNum, passOn bool) {
	switch {
	case s == nil || q == 0:
	case passOn && (s.passedFrom == 0 || q < s.passedFrom):
		s.passedFrom = q
	case !passOn && s.passedFrom != 0 && q >= s.passedFrom:
		s.passedFrom = q + 1
	}
}

// passesOn says whether one is.
func (s *knownSession) passesOn(q orderstate.SeqNum) bool {
	return s != nil && s.passedFrom != 0 && q >= s.passedFrom
}

// passedOn names the messages of an order that the primary was to pass on.
func (ss *sources) passedOn(order []orderstate.Ordered) (ids []orderstate.MessageID) {
	for _, o := range order {
		if o.Kind == orderstate.Request && ss.known[o.Session].passesOn(o.SeqNum) {
			ids = append(ids, o.Message())
		}
	}
	return ids
}

// passOn lets the backups have a message that has just been ordered, if its source sends it to
// nobody else (R17): with the order, which nothing else pushes if it lingers. Who doesn't hear the
// source has it already.
func (rs *Roster) passOn(r *Request, lingers bool) {
	if !r.of.passesOn(r.SeqNum) {
		return
	}
	rs.m.Stats.PassedOn.Add(1)
	for _, p := range rs.peers {
		if f := p.stream; f != nil && (f.joins() || rs.l.primary.Hears(p.id, r.Session)) {
			f.passedOn = append(f.passedOn, r.MessageID)
		}
	}
	if lingers && !rs.passes {
		rs.passes = true
		signal(rs.Passes)
	}
}

// sendPassedOn queues what is to be passed on. A joiner has all messages with the order. Who takes
// little of what is queued fetches the rest.
func (f *Follower) sendPassedOn(rs *Roster) {
	for _, id := range f.passedOn {
		if !f.joins() && f.out.size < f.most/2 {
			rs.sendMessage(f, id)
		}
	}
	f.passedOn = f.passedOn[:0]
}

// isPassedOn says whether the primary passes on the session's messages, as far as this backup can
// tell: then it isn't the source's stream that lacks them (R17).
func (a *Attachment) isPassedOn(now time.Duration) bool {
	return a.passed != 0 && now-a.passed < passesFor
}

// Package nested makes a group's calls to other groups exactly-once (FIG. 1).
//
// Concurrent handlers reach their calls in a different order on each replica, so replicas cannot
// count seqNums themselves. The primary logs a ticket with the session and the seqNum, and sends
// the call once the ticket is stable. Its successor resends the call with the same ticket, and the
// callee deduplicates it. One-way calls wait in a replicated outbox, and get tickets when they
// leave.
//
// Caller holds the replicated state, Sender makes the calls of one primary, and Detector finds
// deadlocks between groups.
package nested

import (
	"bytes"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/turn"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// CallID identifies a nested call by its turn's order number and its effect index.
type CallID struct{ Turn, Effect uint64 }

func idFromProto(p *pb.CallID) CallID { return CallID{p.GetTurn(), p.GetEffectIndex()} }

func (id CallID) toProto() *pb.CallID { return &pb.CallID{Turn: id.Turn, EffectIndex: id.Effect} }

// Caller is a group's replicated state as a client of other groups. The zero value is ready to use,
// and it is safe for concurrent use.
type Caller struct {
	mu       sync.Mutex // guards the fields below, everything reachable from them, and the Sender
	sessions []*session // oldest first
	tickets  map[CallID]*ticket
	outbox   outbox
	sender   *Sender // the latest one; nil if this replica was never the primary
}

// session is a session at another group.
type session struct {
	turn.Session
	target  string
	oneWay  bool
	retired bool
	last    uint64    // the highest seqNum issued
	open    []*ticket // by seqNum

	// These fields are not replicated.
	link       *link // nil unless this replica has sent calls in the session or announced it
	replyBytes int   // total size of the replies
}

// ticket is the identity of a call whose result is not in the log.
type ticket struct {
	id               CallID
	session          *session
	seqNum, lowWater uint64

	// These fields are not replicated.
	issuedOn   *link // nil if another replica issued the ticket
	sent       bool  // the current Sender has given the ticket to its call
	replyBytes int   // session.replyBytes when the ticket was issued
}

// lowWater returns the seqNum up to which all calls have their results in the log. A reply that was
// only received does not count, because the next primary would have to request it again.
func (s *session) lowWater() uint64 {
	if len(s.open) == 0 || disabled(ruleOpenMark) {
		return s.last
	}
	return s.open[0].seqNum - 1
}

// ChargeTo sets the account for the outbox's memory. It must be called before any other method.
func (c *Caller) ChargeTo(memory *budget.Account) { c.outbox.memory = memory }

// Apply applies an EffectResult entry. It must be called for each of them, in log order.
func (c *Caller) Apply(r *pb.EffectResult) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if u := r.GetCaller(); u != nil {
		c.update(u)
	} else if t := c.tickets[CallID{r.GetTurn(), r.GetEffectIndex()}]; t != nil && !t.session.oneWay {
		t.session.replyBytes += len(r.GetMessage())
		c.closeTicket(t.id)
	}
	c.dropRetired()
}

func (c *Caller) update(u *pb.CallerUpdate) {
	for _, p := range u.GetOpened() {
		s := &session{target: p.GetName(), oneWay: p.GetOneWay(), last: p.GetCalls(),
			Session: turn.Session{Group: p.GetGroup(), Number: p.GetSession(), Token: p.GetToken()}}
		copy(s.Nonce[:], p.GetNonce())
		c.sessions = append(c.sessions, s)
	}
	for _, call := range u.GetPosted() {
		c.outbox.add(call)
	}
	for _, p := range u.GetIssued() {
		c.addTicket(p)
	}
	for _, id := range slices.Concat(u.GetRequeued(), u.GetFinished()) {
		c.closeTicket(idFromProto(id))
	}
	for _, id := range u.GetFinished() {
		c.outbox.remove(idFromProto(id))
	}
	for _, nonce := range u.GetRetired() {
		if s := c.findSession(nonce); s != nil {
			s.retired = true
		}
	}
}

func (c *Caller) findSession(nonce []byte) *session {
	for _, s := range c.sessions {
		if bytes.Equal(s.Nonce[:], nonce) {
			return s
		}
	}
	return nil
}

func (c *Caller) addTicket(p *pb.Ticket) {
	id, s := idFromProto(p.GetCall()), c.findSession(p.GetSession())
	if c.closeTicket(id); s == nil {
		return
	}
	if c.tickets == nil {
		c.tickets = map[CallID]*ticket{}
	}
	t := &ticket{id: id, session: s, seqNum: p.GetSeqNum(), lowWater: p.GetLowWater(), replyBytes: s.replyBytes}
	c.tickets[id], s.open, s.last = t, append(s.open, t), max(s.last, t.seqNum)
}

func (c *Caller) closeTicket(id CallID) {
	t := c.tickets[id]
	if t == nil {
		return
	}
	delete(c.tickets, id)
	s := t.session
	s.open = slices.DeleteFunc(s.open, func(other *ticket) bool { return other == t })
	if s.link != nil && !t.sent {
		s.link.channel.Release(s.Session, t.seqNum)
	}
}

func (c *Caller) dropRetired() {
	c.sessions = slices.DeleteFunc(c.sessions, func(s *session) bool { return s.retired && len(s.open) == 0 })
}

// EndTurn releases a turn's one-way calls for delivery, or discards them if it was rolled back.
func (c *Caller) EndTurn(turn uint64, committed bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, m := range c.outbox.takeUncommitted(turn) {
		if m.committed = committed; !committed {
			c.outbox.remove(m.id)
		} else if c.sender != nil {
			c.sender.startDelivery(m.call.GetTarget())
		}
	}
}

// RetireSessions makes new calls use new sessions. It is for a group that is being recovered from
// one journal: entries that the journal lacks may have used the next seqNums.
func (c *Caller) RetireSessions() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.sessions {
		s.retired = true
	}
	c.dropRetired()
}

// Backlog returns the number of calls in the outbox, and the age of the oldest.
func (c *Caller) Backlog(now time.Time) (calls int, age time.Duration) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, q := range c.outbox.queues {
		age = max(age, now.Sub(time.UnixMicro(q.messages.Front().Value.(*message).call.GetPostedAt())))
	}
	return len(c.outbox.byID), age
}

// Snapshot returns the state. Replicas that have executed the same entries return equal messages.
func (c *Caller) Snapshot() *pb.CallerUpdate {
	c.mu.Lock()
	defer c.mu.Unlock()
	u := new(pb.CallerUpdate)
	for _, s := range c.sessions {
		u.Opened = append(u.Opened, s.toProto())
		for _, t := range s.open {
			u.Issued = append(u.Issued,
				&pb.Ticket{Call: t.id.toProto(), Session: s.Nonce[:], SeqNum: t.seqNum, LowWater: t.lowWater})
		}
		if s.retired {
			u.Retired = append(u.Retired, s.Nonce[:])
		}
	}
	if disabled(ruleCheckpoint) {
		u.Issued = nil
	}
	for _, target := range slices.Sorted(maps.Keys(c.outbox.queues)) {
		for m := range c.outbox.all(target) {
			u.Posted = append(u.Posted, m.toProto())
		}
	}
	return u
}

// Restore replaces the state with a result of Snapshot.
func (c *Caller) Restore(u *pb.CallerUpdate) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.outbox.memory.Add(-c.outbox.bytes)
	c.sessions, c.tickets, c.outbox = nil, nil, outbox{memory: c.outbox.memory}
	c.update(u)
}

func (s *session) toProto() *pb.GroupSession {
	return &pb.GroupSession{Name: s.target, Group: s.Group, Session: s.Number, Token: s.Token, Nonce: s.Nonce[:],
		Calls: s.last, OneWay: s.oneWay}
}

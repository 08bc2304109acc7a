// Package nested makes a group's calls to other groups exactly-once (FIG. 1).
//
// Concurrent handlers reach their calls in a different order on each replica, so replicas cannot
// count seqNums themselves. The primary logs a ticket for each call, and sends the call once the
// ticket is stable. Its successor resends the call with the same ticket, and the callee
// deduplicates it. One-way calls wait in the outbox, a table, and get tickets when they leave.
//
// Caller holds the replicated state, Sender makes the calls of one primary, and Detector finds
// deadlocks between groups.
//
// # Terms
//
//   - The callee is the called group, or a connection to it. A call's target is the callee's name.
//   - A ticket is the session and the seqNum that this group logs for a call, and by which the
//     callee recognizes a duplicate. It is open until the call's result is in the log. A primary
//     inherits the open tickets of its predecessor.
//   - A call that may have run comes from a lost group that this one replaces. That group may have
//     sent it with a ticket that is lost too, so it must not get a new one.
//   - A retired session takes no new tickets, and disappears with its last open one.
//   - A channel carries one session over a connection. A link is a Sender's record of a channel.
//   - The outbox has a queue for each target. A batch is the calls that go to one group together.
//   - A lane is the calls to a sharded service that must be sent one at a time, usually those of a
//     slot. Its head is the call that it sends next. A line is the lanes that wait for one group.
package nested

import (
	"bytes"
	"slices"
	"sync"

	"github.com/understudy-rpc/understudy/internal/turn"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// CallID identifies a nested call by its turn's order number and its effect index, and a call in
// the outbox by the key of its row.
type CallID struct {
	Turn, Effect uint64
	row          string
}

func idFromProto(p *pb.CallID) CallID {
	return CallID{p.GetTurn(), p.GetEffectIndex(), string(p.GetRow())}
}

func (id CallID) toProto() *pb.CallID {
	return &pb.CallID{Turn: id.Turn, EffectIndex: id.Effect, Row: []byte(id.row)}
}

// Caller is a group's replicated state as a client of other groups. The zero value is ready to use,
// and it is safe for concurrent use.
type Caller struct {
	mu       sync.Mutex // guards the fields below, everything reachable from them, and the Sender
	sessions []*session // oldest first
	tickets  map[CallID]*ticket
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

// ticket is the state of an open ticket.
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

// ApplyResult closes the ticket of the call that has the result r, if there is one. It and
// ApplyUpdate must be called for each such command, in log order. The callee retains the replies,
// so their size counts towards the session's limit.
func (c *Caller) ApplyResult(r *pb.EffectResult) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if t := c.tickets[CallID{Turn: r.GetTurn(), Effect: r.GetEffectIndex()}]; t != nil {
		t.session.replyBytes += len(r.GetMessage())
		c.closeTicket(t.id)
	}
	c.dropRetired()
}

// ApplyUpdate changes the sessions and the tickets. It ignores the writes of u.
func (c *Caller) ApplyUpdate(u *pb.CallerUpdate) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.update(u)
	c.dropRetired()
}

// update applies a logged change to the sessions at other groups, and to the tickets, which give
// each call its sequence number. A retired session takes no new calls. It requires c.mu.
func (c *Caller) update(u *pb.CallerUpdate) {
	for _, p := range u.GetOpened() {
		s := &session{target: p.GetName(), oneWay: p.GetOneWay(), last: p.GetCalls(),
			Session: turn.Session{Group: p.GetGroup(), Number: p.GetSession(), Token: p.GetToken()}}
		copy(s.Nonce[:], p.GetNonce())
		c.sessions = append(c.sessions, s)
	}
	for _, p := range u.GetIssued() {
		c.addTicket(p)
	}
	for _, id := range u.GetClosed() {
		c.closeTicket(idFromProto(id))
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

// addTicket opens a ticket. It replaces the call's previous one, which a call has if it is repeated
// in another session.
func (c *Caller) addTicket(p *pb.Ticket) {
	id := idFromProto(p.GetCall())
	s := c.findSession(p.GetSession())
	c.closeTicket(id)
	if s == nil {
		return
	}
	if c.tickets == nil {
		c.tickets = map[CallID]*ticket{}
	}
	t := &ticket{id: id, session: s, seqNum: p.GetSeqNum(), lowWater: p.GetLowWater(), replyBytes: s.replyBytes}
	c.tickets[id] = t
	s.open = append(s.open, t)
	s.last = max(s.last, t.seqNum)
}

// closeTicket removes the ticket of a call, if it has one. Only a primary that uses the session has
// a link, whose channel reserves the ticket's sequence number.
func (c *Caller) closeTicket(id CallID) {
	t := c.tickets[id]
	if t == nil {
		return
	}
	delete(c.tickets, id)
	s := t.session
	s.open = slices.DeleteFunc(s.open, func(other *ticket) bool { return other == t })

	// Calls enter a session in ticket order, so later ones would wait forever for an unsent one.
	if s.link != nil && !t.sent {
		s.link.channel.Unreserve(s.Session, t.seqNum)
	}
}

func (c *Caller) dropRetired() {
	c.sessions = slices.DeleteFunc(c.sessions, func(s *session) bool { return s.retired && len(s.open) == 0 })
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

// ActiveSessions returns the nonces of the sessions that are not retired.
func (c *Caller) ActiveSessions() (nonces [][]byte) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, s := range c.sessions {
		if !s.retired {
			nonces = append(nonces, s.Nonce[:])
		}
	}
	return nonces
}

// TicketTarget returns the group for which a call has an open ticket, if it has one.
func (c *Caller) TicketTarget(call *pb.CallID) (target string, ok bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if t := c.tickets[idFromProto(call)]; t != nil {
		return t.session.target, true
	}
	return "", false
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
	return u
}

// Restore replaces the state with a result of Snapshot.
func (c *Caller) Restore(u *pb.CallerUpdate) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sessions = nil
	c.tickets = nil
	c.update(u)
}

func (s *session) toProto() *pb.GroupSession {
	return &pb.GroupSession{Name: s.target, Group: s.Group, Session: s.Number, Token: s.Token, Nonce: s.Nonce[:],
		Calls: s.last, OneWay: s.oneWay}
}

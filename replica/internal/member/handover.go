package member

import (
	"context"
	"fmt"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
)

// Succession is how a primary hands over to another replica (R14).
type Succession struct {
	l      *Leading
	end    context.CancelCauseFunc // of the reign
	offers bool                    // the store was asked to make another one primary: it may have done so
	to     *Follower               // who is to succeed: a passive one executes meanwhile
}

// Successor returns the in-sync replica of a name, or of no name the one that has executed most,
// once that has executed what this one had when it was asked: so that callers don't wait for one
// that is far behind.
func (s *Succession) Successor(ctx context.Context, name string) (to election.Member, err error) {
	l, m := s.l, s.l.m
	m.mu.Lock()
	defer m.mu.Unlock()
	defer func() {
		if err != nil {
			s.to = nil
		}
	}()
	// A joiner is listed as in-sync before this primary has received etcd's response.
	isAdding := func(p *peer) bool { return p.stage == adding && (name == "" || p.member.Name == name) }
	for l.Roster.successor(name) == nil && l.Roster.peers.contains(isAdding) && m.Clock() < l.authority &&
		ctx.Err() == nil && m.ctx.Err() == nil {
		_ = m.awaitChange(ctx, Heartbeat/4)
	}
	for target := m.Machine.Executed(); ; {
		f := l.Roster.successor(name)
		switch {
		case l.over() || !l.gate && !l.withheld:
			return election.Member{}, ErrNotPrimary
		case f == nil && l.Roster.hasQuarantined(name):
			return election.Member{}, fmt.Errorf("%w: the successor's status names the entry", ErrQuarantined)
		case f == nil && name == "":
			return election.Member{}, errNoHeir
		case f == nil:
			return election.Member{}, fmt.Errorf("replica: %s isn't in-sync, or isn't heard", name)
		case f.executed >= target:
			return f.peer.member, nil
		}
		if s.to != f {
			s.to = f
			signal(f.out.wake)
		}
		err := m.awaitChange(ctx, Heartbeat/4) // each heartbeat says how far it is
		switch {
		case m.ctx.Err() != nil:
			return election.Member{}, err
		case ctx.Err() != nil:
			return election.Member{}, fmt.Errorf("replica: %v has executed up to %d, and this one %d: %w",
				f.peer.member, f.executed, target, context.Cause(ctx))
		}
	}
}

// Heir is Successor, without a wait.
func (s *Succession) Heir() (election.Member, error) {
	s.l.m.mu.Lock()
	defer s.l.m.mu.Unlock()
	if f := s.l.Roster.successor(""); f != nil {
		return f.peer.member, nil
	}
	return election.Member{}, errNoHeir
}

// Leaves notes that this replica goes.
func (s *Succession) Leaves() {
	s.l.m.mu.Lock()
	defer s.l.m.mu.Unlock()
	s.l.m.stopping = true
}

// MayRaise says why a number of the protocol can't be put in force: there are clients that don't
// speak it. Whether replicas do is the store's to say.
func (s *Succession) MayRaise(protocol uint32) error {
	s.l.m.mu.Lock()
	defer s.l.m.mu.Unlock()
	old := 0
	for a := range s.l.m.sources.attached {
		if a.protocol < protocol {
			old++
		}
	}
	if old > 0 {
		return fmt.Errorf("replica: %d clients that are connected don't speak protocol %d: build them with a newer "+
			"version of Understudy, or stop them", old, protocol)
	}
	return nil
}

// Leads is this replica as the primary, nil if it isn't, or its gate isn't open.
func (m *Member) Leads() *Leading {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.ordering()
}

// successor is who may be handed over to: a passive backup if it is named, or there is no other.
func (rs *Roster) successor(name string) (best *Follower) {
	now := rs.m.Clock()
	for _, p := range rs.peers {
		f := p.stream
		if p.stage != inSync || p.quarantined || !p.isConnected(now) || name != "" && p.member.Name != name {
			continue
		}
		if best == nil || rs.succeeds(f, best) {
			best = f
		}
	}
	return best
}

// succeeds says whether calls wait less for one backup than for another one. Those of a source that
// doesn't reach it would wait longest.
func (rs *Roster) succeeds(f, other *Follower) bool {
	deaf, otherDeaf := rs.missedBy(f), rs.missedBy(other)
	switch a, b := rs.idles(f), rs.idles(other); {
	case deaf != otherDeaf:
		return deaf < otherDeaf
	case a != b:
		return b
	case f.executed != other.executed:
		return f.executed > other.executed
	default:
		return f.peer.id < other.peer.id
	}
}

// missedBy is how many sessions that have a stream here a follower doesn't hear.
func (rs *Roster) missedBy(f *Follower) (n int) {
	for s := range rs.m.sources.bySession {
		if !rs.l.primary.Hears(f.peer.id, s) {
			n++
		}
	}
	return n
}

// idles says whether a follower is passive.
func (rs *Roster) idles(f *Follower) bool {
	r, _ := registered(rs.m.view, f.peer.member)
	return r.Passive
}

// Offer shuts the gate: calls wait from now on, for whoever leads then. It waits until every
// in-sync replica holds what is ordered, and returns where the next epoch starts: with that the
// store may be asked, and Deposed or Keep must follow. If ctx ends before, the gate opens again,
// unless this replica leaves.
func (s *Succession) Offer(ctx context.Context, leaves bool) (first orderstate.OrderNum, err error) {
	l, m := s.l, s.l.m
	m.mu.Lock()
	defer m.mu.Unlock()
	if l.over() || !l.gate && !l.withheld {
		return 0, ErrNotPrimary
	}
	l.gate = false
	for _, p := range l.Roster.peers { // of sources that have gone, too
		if f := p.stream; f != nil {
			l.Roster.catchUp(f)
			l.Roster.sendMessages(f, func(orderstate.Session) bool { return true })
		}
	}
	err = m.awaitProgress(ctx, func() bool {
		var ok bool
		first, ok = l.primary.HandoverPoint()
		// a turn that is yet to learn something couldn't go on as a backup's (N1)
		over := leaves || l.effectWithheld || m.Machine.Executed() == l.primary.Last() && !m.settling
		return l.over() || ok && over && !m.acting && m.Clock() < l.authority
	})
	switch {
	case l.over():
		return 0, ErrNotPrimary
	case err != nil && !leaves:
		s.keep()
	}
	s.offers = err == nil
	return first, err
}

// Keep opens the gate again, if it was shut: no handover can take place any more.
func (s *Succession) Keep() {
	s.l.m.mu.Lock()
	defer s.l.m.mu.Unlock()
	if !s.l.over() {
		s.keep()
	}
}

func (s *Succession) keep() {
	s.l.gate, s.offers, s.to = s.l.served, false, nil
	s.l.m.after(moved{rare: true})
}

// Deposed notes that the store has another epoch than this primary's.
func (s *Succession) Deposed() {
	s.l.m.mu.Lock()
	defer s.l.m.mu.Unlock()
	if !s.l.over() {
		s.deposed()
	}
}

// deposed ends the reign, since another replica leads. A primary that has offered that stays, as a
// backup in the epoch that was its own: who leads now will ask it. If it was deposed by an election
// after all, that one doesn't count it, and says so. Any other begins anew.
func (s *Succession) deposed() {
	l, m := s.l, s.l.m
	if !s.offers {
		m.end(ErrDeposed)
		return
	}
	b, err := l.primary.Demote()
	if err != nil {
		m.end(err)
		return
	}
	f := newFollowing(m, b, l.start)
	f.inSync = true
	f.compared.begins(l.Epoch)
	if m.standby.begins(b.Last(), nil); m.standby != nil {
		m.standby.acts = m.awaitsEffect
	}
	m.role, l.gate, l.authority = f, false, 0
	for _, p := range l.Roster.peers {
		if f := p.stream; f != nil {
			p.stream = nil
			f.out.cut(errNewEpoch)
			f.out.drop()
		}
	}
	// What it has said to hold of the sources' frames, it has said as the primary, who needs none.
	for a := range m.sources.attached {
		a.out.cut(ErrHandedOver)
	}
	s.end(ErrHandedOver)
	m.after(moved{rare: true, begun: true})
}

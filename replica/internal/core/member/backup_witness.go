package member

import (
	"context"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lifecycle"
)

// A Suspicion is a backup's evidence that one primary has failed. It is discarded when a message
// arrives from the primary. Its fields are guarded by the member's mu.
type Suspicion struct {
	m          *State
	primary    election.Member
	began      time.Duration
	clients    int  // number of clients that a takeover would affect
	onlyGroups bool // all of them are calling groups

	probed    map[orderstate.Session]time.Duration // when each client was last probed
	witnesses map[orderstate.Session]time.Duration // clients that confirmed the failure, with the probe's time
	confirmed chan struct{}                        // capacity 1: witnesses has grown

	waiting      bool
	waitingSince time.Duration
	withdrawAt   time.Duration // 0 until a pre-vote has failed
}

// Suspect returns the evidence collected so far that a primary has failed, or starts collecting. It
// drops outdated confirmations from clients, so call it before each attempt to campaign.
func (m *State) Suspect(primary election.Member) *Suspicion {
	m.mu.Lock()
	defer m.mu.Unlock()
	s := m.suspicion
	now := m.Clock()
	if s == nil || s.primary != primary {
		s = &Suspicion{
			m: m, primary: primary, began: now, confirmed: make(chan struct{}, 1),
			probed: map[orderstate.Session]time.Duration{}, witnesses: map[orderstate.Session]time.Duration{},
		}
		if bk := m.backup(); bk != nil {
			s.clients = bk.countClients()
			s.onlyGroups = bk.hasOnlyCallingGroups()
		}
		m.suspicion = s
	}
	for session, sent := range s.witnesses {
		if now-sent > m.Timeouts().Lease() {
			delete(s.witnesses, session)
		}
	}
	return s
}

// countClients returns the number of sessions that a takeover would wait for, or the number that
// were connected to the primary if that is larger: a backup that lost its clients before it lost
// the primary waits for none of them, but could not serve them either.
func (bk *backup) countClients() int {
	sessions := bk.history().Sessions()
	attached := 0
	for _, s := range sessions {
		if !bk.state.Detached(s) {
			attached++
		}
	}
	return max(attached, min(bk.primaryClients, len(sessions)))
}

// hasOnlyCallingGroups reports whether every session that countClients considers is a calling
// group's.
func (bk *backup) hasOnlyCallingGroups() bool {
	for _, s := range bk.history().Sessions() {
		if !bk.state.Detached(s) && !bk.m.clients.isCallingGroup(s) {
			return false
		}
	}

	// The primary last reported these counts: all its sessions, and those of calling groups.
	return bk.primaryClients <= bk.primaryCalling
}

// Probe asks up to limit clients to check the primary. It skips clients that it asked within the
// last heartbeat interval.
func (s *Suspicion) Probe(limit int) {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	now := s.m.Clock()
	for session, cs := range s.m.clients.bySession {
		if limit == 0 {
			return
		}
		if !cs.mayWitness() {
			continue
		}
		if sent, ok := s.probed[session]; !ok || now-sent >= s.m.Timeouts().Heartbeat() {
			s.sendProbe(cs)
			limit--
		}
	}
}

// mayWitness reports whether a client's confirmation counts. A forwarding session runs in a
// replica, which is the candidate itself or is already polled as a peer.
func (cs *SessionStream) mayWitness() bool { return !cs.nonce.IsForwarding() }

// sendProbe asks one client to check the primary. s may be nil.
func (s *Suspicion) sendProbe(cs *SessionStream) {
	// Ask only while the current primary is the suspected one, and only a client whose answer
	// counts as evidence.
	if s == nil || s.primary != s.m.knownPrimary || !cs.mayWitness() {
		return
	}
	now := s.m.Clock()
	s.probed[cs.session] = now
	cs.out.enqueue().Probe = &pb.Probe{Stamp: uint64(now), Primary: s.primary.Name, Incarnation: s.primary.Incarnation}
}

// addWitness records a client's confirmation that it cannot reach the primary either. A backup that
// suspects the primary collects such witnesses before it campaigns, in case only its own network
// has failed. It sends each client a probe with its clock reading, which the client returns as
// stamp.
//
// It is called for every message of a client. stamp is 0 if the message confirms nothing, and s is
// nil if the primary is not suspected.
func (s *Suspicion) addWitness(session orderstate.Session, stamp uint64) {
	if s == nil || stamp == 0 {
		return
	}

	// Accept only a recent stamp, from between the start of this suspicion and the client's last
	// probe. A delayed answer could otherwise help to depose a primary that has since recovered.
	sent := time.Duration(stamp)
	last, ok := s.probed[session]
	answersProbe := ok && s.began <= sent && sent <= last
	if answersProbe && s.m.Clock()-sent <= s.m.Timeouts().Lease() {
		s.witnesses[session] = sent
		signal(s.confirmed)
	}
}

// AwaitWitnesses waits until the clients' responses decide v, ctx ends, or the member follows
// another primary. It returns the responses.
func (s *Suspicion) AwaitWitnesses(ctx context.Context, v lifecycle.PreVote) lifecycle.Clients {
	m := s.m
	m.mu.Lock()
	defer m.mu.Unlock()
	for v.Clients = s.evidence(); v.Verdict() == lifecycle.Pending; v.Clients = s.evidence() {
		if m.knownPrimary != s.primary || m.awaitSignal(ctx, m.signals.changed, s.confirmed) != nil {
			break
		}
	}
	return v.Clients
}

// ContinueWait returns the clients' responses so far. The first call, and the first after
// ResetWait, starts the wait for them.
func (s *Suspicion) ContinueWait() lifecycle.Clients {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	if !s.waiting {
		s.waiting = true
		s.waitingSince = s.m.runTime()
	}
	return s.evidence()
}

// evidence summarizes the clients' responses for the pre-vote.
func (s *Suspicion) evidence() lifecycle.Clients {
	now := s.m.runTime()
	c := lifecycle.Clients{Total: s.clients, OnlyGroups: s.onlyGroups, Witnesses: len(s.witnesses),
		Waited: now - s.waitingSince}
	if len(s.m.clients.attached) == len(s.m.clients.bySession) { // every stream has a session
		return c
	}

	// A new client cannot open a session without the primary, so it receives no probe. It counts if
	// its hello names this primary as unreachable.
	for cs := range s.m.clients.attached {
		if !cs.bound && cs.mayWitness() && cs.unreachablePrimary == s.primary.Incarnation {
			c.Newcomer = true
			break
		}
	}
	return c
}

// ResetWait discards the time waited so far.
func (s *Suspicion) ResetWait() {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	s.waiting = false
}

// WithdrawalDue records a failed pre-vote. It returns true once per interval of failures.
func (s *Suspicion) WithdrawalDue() bool {
	s.m.mu.Lock()
	defer s.m.mu.Unlock()
	switch now := s.m.Clock(); {
	case s.withdrawAt == 0:
		s.withdrawAt = now + s.m.Timeouts().Withdrawal()
	case now >= s.withdrawAt:
		s.withdrawAt = 0
		return true
	}
	return false
}

// AwaitPrimaryChange waits until the primary of view is replaced or unregistered, or ctx ends.
func (m *State) AwaitPrimaryChange(ctx context.Context, view election.State) {
	m.mu.Lock()
	defer m.mu.Unlock()
	_ = m.await(ctx, func() bool {
		_, ok := registered(m.view, view.Primary)
		return !ok || m.view.Epoch != view.Epoch
	})
}

package member

import (
	"context"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/orderstate"
)

// Status is what a member says of itself.
type Status struct {
	Role       Role
	Level      understudy.Level // the group's
	Protocol   uint32           // that is in force
	Primary    string           // as this replica knows it
	Epoch      orderstate.Epoch
	InSync     []string            // as the store has it, without Retained
	Retained   []string            // at the primary: failed members that stay eligible
	Joined     bool                // this replica has been in-sync in this life
	Ordered    orderstate.OrderNum // order and messages are held up to here
	Lag        time.Duration       // between the first turn that isn't executed, and the last that is ordered
	Stable     orderstate.OrderNum
	StoreError error // why the store isn't believed; nil: it is
	Detached   int   // at the primary: how many backups can't hear one session, summed over the sessions
	Sessions   int   // that it knows
	Waiting    int   // streams that wait for their sessions
	// Of a passive backup: how long the primary's turns have taken that it would have to execute,
	// and the method whose streaming calls keep it from taking a newer state.
	Behind    time.Duration
	BlockedBy string
}

// Status says what this member is now.
func (m *Member) Status() Status {
	m.mu.Lock()
	defer m.mu.Unlock()
	s := Status{
		Role: m.role.public(), Level: m.level(), Protocol: m.protocol(), Primary: m.knownPrimary.Name,
		Epoch: m.role.epoch(), Stable: m.role.stable(), StoreError: m.storeErr, Joined: m.role.wasInSync(),
	}
	if h := m.role.history(); h != nil {
		s.Sessions, s.Ordered = h.OpenSessions(), h.Last()
		if next := m.Executor.Executed() + 1; next < h.Last() {
			s.Lag = time.Duration(h.LastTime()-h.TimeAt(next)) * time.Microsecond
		}
	}
	if b := m.standby; b != nil && m.backup() != nil {
		s.Behind, s.BlockedBy = b.behind, b.blockedBy
		s.Lag = b.behind // it executes nothing until it takes over
	}
	if pr := m.primary(); pr != nil {
		for _, n := range pr.state.History().Sessions() {
			s.Detached += len(pr.state.DetachedAt(n))
		}
	}
	for _, c := range m.clients.waiters {
		s.Waiting += c.streams
	}
	for _, other := range m.view.InSync {
		if p := m.role.peerSet()[replicaID(other)]; p != nil && p.retained {
			s.Retained = append(s.Retained, other.Name)
		} else {
			s.InSync = append(s.InSync, other.Name)
		}
	}
	return s
}

// Context returns a context that ends with the incarnation.
func (m *Member) Context() context.Context { return m.ctx }

// AwaitState waits until this replica has a state that clients may attach to. The state of a
// group that is being recovered does not count.
func (m *Member) AwaitState(ctx context.Context) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.await(ctx, func() bool { return m.role != joining{} && m.role.epoch() != recoveryEpoch })
}

// Unready says what this replica waits for before the next one may be restarted; it is empty when
// this one is ready. joins says that it joins, or begins again without having been in-sync.
func (m *Member) NotReadyReason() (waitsFor string, joins bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.storeErr != nil: // whoever is restarted now can't join
		return m.storeErr.Error(), false
	case m.ctx.Err() != nil:
		return "it begins again as a new incarnation, or ends", !m.role.wasInSync()
	}
	if reason := m.Quarantine.Reason(); reason != "" {
		return "it is quarantined: " + reason, !m.role.wasInSync()
	}
	switch role := m.role.(type) {
	case stopped:
		return "it begins again as a new incarnation, or ends", !role.wasInSync()
	case joining:
		return "it waits for a primary and its state", true
	case *backup:
		switch {
		case role.epoch() == recoveryEpoch:
			return "it is replaying the journal given to RecoverFrom", false
		case !role.inSync:
			return "it has a state, and isn't in-sync yet", false
		case !m.upstream.isConnected(m.Clock()):
			return "it doesn't hear its primary", false
		case m.standby == nil && uint64(m.Executor.Executed()) < m.replay.recovered.Load():
			return "it is replaying its journal", false
		}
	case *Takeover:
		return "it leads, and executes no calls yet, or no more", false
	case *Primary:
		switch {
		case !role.serving:
			return "it leads, and executes no calls yet, or no more", false
		case role.leaseExpiry <= m.Clock():
			return "it leads, and etcd hasn't said so for too long", false
		}
	}
	return "", false
}

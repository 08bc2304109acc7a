package member

import (
	"context"
	"errors"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// State is another replica's, which has come whole. The application is given it later, maybe never.
type State interface {
	// Cut is the state. It can be used until Close, and read again.
	Checkpoint() (*checkpoint.Checkpoint, error)
	Close() error
}

// standby is what a replica has that executes nothing while it follows (FIG. 2): the state of
// another replica, with its own log behind that. The methods of nil are those of a replica that
// executes. It is guarded by the member's mu.
type standby struct {
	*common

	at          orderstate.OrderNum // the state is as of this turn
	state       State               // has it, until the application does
	restoring   bool                // the application is being given it
	since       time.Duration       // when it was taken
	awake       bool                // it executes all the same, since it is to succeed the primary (R14)
	executing   bool                // it executes turns now, which may wait for what follows them: no state replaces that
	behind      time.Duration       // how long the primary's turns have taken since
	before      time.Duration       // the part of behind that the next state will have
	blockedBy   string              // a method whose streaming calls postpone that
	restoreTime time.Duration       // by Restore, since it doesn't follow any more
}

// begins is the state that this backup begins with; state has it, or is nil when the application
// does.
func (s *standby) reset(at orderstate.OrderNum, state State) {
	if s != nil {
		*s = standby{common: s.common, at: at, state: state, since: s.Clock()}
	}
}

// hears takes how long the primary's turns have taken since it began, and whether this backup is to
// succeed it. It says whether that has changed.
func (s *standby) update(u *Upstream, resp *pb.ReplicateResponse) (changed bool) {
	if s == nil || resp.TurnTimeUs == nil {
		return false
	}
	all := time.Duration(resp.GetTurnTimeUs()) * time.Microsecond
	if u.turnTime > 0 && all > u.turnTime {
		s.behind += all - u.turnTime
	}
	changed = s.awake != resp.GetIsSuccessor()
	u.turnTime, s.awake = all, resp.GetIsSuccessor()
	return changed
}

// idles says whether a backup executes nothing.
func (s *standby) isIdle() bool { return s != nil && !s.awake }

// isBehind says whether the application hasn't the state yet.
func (s *standby) needsRestore() bool { return s != nil && s.state != nil }

// reached is the turn that a backup's state is after, whoever has executed that.
func (cm *common) stateOrderNum(s *standby) orderstate.OrderNum {
	if s == nil {
		return cm.Executor.Executed()
	}
	return max(s.at, cm.Executor.Executed())
}

// lacks is how many turns the log has behind the state.
func (s *standby) backlog(b *orderstate.Backup) orderstate.OrderNum {
	return b.Last() - s.stateOrderNum(s)
}

// hurries says whether the log behind the state is at half of its bound.
func (s *standby) isUrgent(b *orderstate.Backup) bool {
	return s.backlog(b) >= maxLog/2 || b.History().Logged() >= s.Memory.LogLimit()/2
}

// isDue says whether it is time for another state (R16).
func (s *standby) isDue(b *orderstate.Backup) bool {
	return s.backlog(b) >= checkpointTurns || s.behind >= checkpointReplay || s.Clock()-s.since >= checkpointInterval ||
		b.History().Logged() >= min(checkpointBytes, s.Memory.LogLimit()/4)
}

// RefreshDue says whether this backup is to take another state now, from whom, and what that is asked
// (R16). rested says that the last transfer is long ago for its length. A replica that avoid names
// is asked only if there is no other.
func (m *Member) RefreshDue(cooledDown bool, avoid string) (donor election.Replica, req *pb.FetchCheckpointRequest, due bool) {
	s := m.standby
	m.mu.Lock()
	defer m.mu.Unlock()
	bk := m.backup()
	if bk == nil || !bk.state.Started() || s.backlog(bk.state) == 0 || s.awake || s.executing || s.restoring ||
		s.needsRestore() && m.Standby != Cold {
		return donor, nil, false
	}
	urgent := s.isUrgent(bk.state)
	if !urgent && !(cooledDown && s.isDue(bk.state)) {
		return donor, nil, false
	}
	donor, due = m.refreshDonor(avoid)
	s.before = s.behind
	return donor, &pb.FetchCheckpointRequest{
		Group: m.group, Replica: m.Self.Name, Incarnation: m.Self.Incarnation, Epoch: uint64(bk.state.Epoch()),
		ExecutedAtLeast: uint64(m.stateOrderNum(s)) + 1, WaitForStreams: !urgent,
	}, due
}

// refreshDonor chooses who gives the state: a backup that executes, if there is one, so that the primary's
// turns aren't held up.
func (m *Member) refreshDonor(avoid string) (donor election.Replica, ok bool) {
	best := 0
	for _, other := range m.view.InSync {
		r, registers := registered(m.view, other)
		if !registers || other == m.Self || r.Passive && other != m.knownPrimary {
			continue
		}
		rank := 1
		if r.Name != avoid {
			rank += 2
		}
		if other != m.knownPrimary {
			rank++
		}
		if rank > best {
			donor, best = r, rank
		}
	}
	return donor, best > 0
}

// ReportRefreshBlocked notes for which method's streaming calls the donor waits. It says when that has lasted for
// too long: the donor is to be asked again, and breaks them then.
func (m *Member) ReportRefreshBlocked(req *pb.FetchCheckpointRequest, method string) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.standby.blockedBy = method
	if bk := m.backup(); req.GetWaitForStreams() && bk != nil && m.standby.isUrgent(bk.state) {
		return errRefreshUrgent
	}
	return nil
}

// AdoptCheckpoint makes a state that has come whole this backup's, as soon as it counts (R15). Until then the
// one before stays. An error says that it doesn't: then nobody closes it.
func (m *Member) AdoptCheckpoint(ctx context.Context, state State, at orderstate.OrderNum, in orderstate.Epoch) error {
	s := m.standby
	m.mu.Lock()
	defer m.mu.Unlock()
	err := m.awaitProgress(ctx, func() bool {
		bk := m.backup()
		return bk == nil || bk.state.Epoch() == in && bk.state.Stable() >= at || bk.state.Epoch() > in
	})
	if err != nil {
		return err
	}
	if bk := m.backup(); bk == nil || s.restoring || s.executing || !bk.state.AdoptCheckpoint(at, in) {
		return errOutdated
	}
	if s.state != nil {
		_ = s.state.Close()
	}
	s.at, s.state, s.since, s.blockedBy = at, state, m.Clock(), ""
	s.behind -= s.before
	m.notify(changes{runnable: true})
	return nil
}

// BeginRestore returns the state that the application is to have now: that of a warm backup at once,
// that of a cold one once it is to lead; and the group's secret. nil: there is none. Who executes
// turns calls it.
func (m *Member) BeginRestore() (state State, secret []byte) {
	m.mu.Lock()
	defer m.mu.Unlock()
	s := m.standby
	bk := m.backup()
	if !s.needsRestore() || m.Standby == Cold && !s.restoring && !s.awake && bk != nil && !bk.resync.paused() ||
		len(m.taken) > 0 { // their handler has ended its goroutine
		return nil, nil
	}
	s.restoring = true
	return s.state, m.secret
}

// EndRestore: the application has the state, and took so long for that.
func (m *Member) EndRestore(took time.Duration) {
	m.mu.Lock()
	defer m.mu.Unlock()
	s := m.standby
	_ = s.state.Close()
	s.state, s.restoring = nil, false
	if m.backup() == nil {
		s.restoreTime = took
	}
	m.notify(changes{state: true, runnable: true})
}

// HasLastCopy says whether nobody else is known to have the state.
func (m *Member) HasLastCopy() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.backup() != nil {
		return !m.upstream.isConnected(m.Clock())
	}
	return m.role.peerSet().members() == 0
}

// CloseCheckpoint gives up the state, of which nobody must read any more.
func (m *Member) CloseCheckpoint() {
	m.mu.Lock()
	defer m.mu.Unlock()
	if s := m.standby; s.needsRestore() {
		_ = s.state.Close()
	}
}

var (
	errRefreshUrgent = errors.New("replica: the log of a passive backup is at half of its bound")
	errOutdated      = errors.New("replica: a state has come too late: another primary was elected, or this backup " +
		"executes by now")
)

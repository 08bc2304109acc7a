package member

import (
	"context"
	"errors"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Passive is a replica that executes nothing while it follows (FIG. 2), and takes another one's
// state now and then (R16).
type Passive struct{ m *Member }

// PassiveOf is a member as a passive one. Of one that isn't, Restores and Close may be called.
func PassiveOf(m *Member) Passive { return Passive{m} }

// Due says whether this backup is to take another state now, from whom, and what that is asked
// (R16). rested says that the last transfer is long ago for its length. A replica that avoid names
// is asked only if there is no other.
func (p Passive) Due(rested bool, avoid string) (donor election.Replica, asks *pb.SnapshotRequest, due bool) {
	m, s := p.m, p.m.standby
	m.mu.Lock()
	defer m.mu.Unlock()
	f := m.following()
	if f == nil || !f.backup.Started() || s.lacks(f.backup) == 0 || s.awake || s.acts || s.loads ||
		s.isBehind() && m.Standby != Cold {
		return donor, nil, false
	}
	hurries := s.hurries(f.backup)
	if !hurries && !(rested && s.isDue(f.backup)) {
		return donor, nil, false
	}
	donor, due = p.donor(avoid)
	s.before = s.behind
	return donor, &pb.SnapshotRequest{
		Group: m.group, Replica: m.Self.Name, Incarnation: m.Self.Incarnation, Epoch: uint64(f.backup.Epoch()),
		ExecutedAtLeast: uint64(m.reached(s)) + 1, Patient: !hurries,
	}, due
}

// donor chooses who gives the state: a backup that executes, if there is one, so that the primary's
// turns aren't held up.
func (p Passive) donor(avoid string) (donor election.Replica, ok bool) {
	best := 0
	for _, other := range p.m.view.InSync {
		r, registers := registered(p.m.view, other)
		if !registers || other == p.m.Self || r.Passive && other != p.m.leader {
			continue
		}
		rank := 1
		if r.Name != avoid {
			rank += 2
		}
		if other != p.m.leader {
			rank++
		}
		if rank > best {
			donor, best = r, rank
		}
	}
	return donor, best > 0
}

// Waits notes for which method's streaming calls the donor waits. It says when that has lasted for
// too long: the donor is to be asked again, and breaks them then.
func (p Passive) Waits(asks *pb.SnapshotRequest, method string) error {
	p.m.mu.Lock()
	defer p.m.mu.Unlock()
	p.m.standby.stays = method
	if f := p.m.following(); asks.GetPatient() && f != nil && p.m.standby.hurries(f.backup) {
		return errHurries
	}
	return nil
}

// Take makes a state that has come whole this backup's, as soon as it counts (R15). Until then the
// one before stays. An error says that it doesn't: then nobody closes it.
func (p Passive) Take(ctx context.Context, state State, at orderstate.OrderNum, in orderstate.Epoch) error {
	m, s := p.m, p.m.standby
	m.mu.Lock()
	defer m.mu.Unlock()
	err := m.awaitProgress(ctx, func() bool {
		f := m.following()
		return f == nil || f.backup.Epoch() == in && f.backup.Stable() >= at || f.backup.Epoch() > in
	})
	if err != nil {
		return err
	}
	if f := m.following(); f == nil || s.loads || s.acts || !orderstate.Restored(f.backup, at, in) {
		return errOutdated
	}
	if s.state != nil {
		_ = s.state.Close()
	}
	s.at, s.state, s.since, s.stays = at, state, m.Clock(), ""
	s.behind -= s.before
	m.after(moved{begun: true})
	return nil
}

// Restores returns the state that the application is to have now: that of a warm backup at once,
// that of a cold one once it is to lead; and the group's secret. nil: there is none. Who executes
// turns calls it.
func (p Passive) Restores() (state State, secret []byte) {
	p.m.mu.Lock()
	defer p.m.mu.Unlock()
	s := p.m.standby
	f := p.m.following()
	if !s.isBehind() || p.m.Standby == Cold && !s.loads && !s.awake && f != nil && !f.resync.paused() ||
		len(p.m.taken) > 0 { // their handler has ended its goroutine
		return nil, nil
	}
	s.loads = true
	return s.state, p.m.secret
}

// Restored: the application has the state, and took so long for that.
func (p Passive) Restored(took time.Duration) {
	p.m.mu.Lock()
	defer p.m.mu.Unlock()
	s := p.m.standby
	_ = s.state.Close()
	s.state, s.loads = nil, false
	if p.m.following() == nil {
		s.took = took
	}
	p.m.after(moved{rare: true, begun: true})
}

// IsNeeded says whether nobody else is known to have the state.
func (p Passive) IsNeeded() bool {
	p.m.mu.Lock()
	defer p.m.mu.Unlock()
	if p.m.following() != nil {
		return !p.m.upstream.hears(p.m.Clock())
	}
	return p.m.role.others().members() == 0
}

// Close gives up the state, of which nobody must read any more.
func (p Passive) Close() {
	p.m.mu.Lock()
	defer p.m.mu.Unlock()
	if s := p.m.standby; s.isBehind() {
		_ = s.state.Close()
	}
}

var (
	errHurries  = errors.New("replica: the log of a passive backup is at half of its bound")
	errOutdated = errors.New("replica: a state has come too late: another primary was elected, or this backup " +
		"executes by now")
)

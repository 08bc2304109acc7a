package member

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/orderstate"
)

// This file has what a member is told of the store, and whom it follows by that.

// Viewed takes a view of the store. One that can't be the newest is suspect: then nothing is
// concluded from it.
func (m *Member) ObserveView(view election.State) {
	m.mu.Lock()
	before := m.storeErr
	if m.storeErr = view.StoreError; view.StoreError == nil && !isOlder(view, m.view) {
		m.view = view
		m.applyGroupRecord(view.Group)
		if view.Primary == m.Self && m.upstream != nil && orderstate.Epoch(view.Epoch) > m.role.epoch() {
			m.upstream.cancel(errPrimary)
		}
	}
	if m.group != 0 && !m.view.Group.IsZero() && m.view.Group.ID != m.group {
		m.end(fmt.Errorf("%w: group %x by %x", errReplaced, m.group, m.view.Group.ID))
	}
	m.notify(changes{state: true})
	m.mu.Unlock()
	switch {
	case view.StoreError != nil && (before == nil || before.Error() != view.StoreError.Error()):
		m.Log.Error("the store isn't believed: state and log are kept, and calls wait", "error", view.StoreError)
	case view.StoreError == nil && before != nil:
		m.Log.Info("the store is believed again")
	}
}

// isOlder reports whether view precedes current. Reads and the watch deliver views in no common
// order. Revisions are comparable only within a group, because a replacement may use a new store.
func isOlder(view, current election.State) bool {
	if view.Group.ID == current.Group.ID {
		return view.Revision < current.Revision
	}
	return view.Group.IsZero() || current.Group.HasReplaced(view.Group.ID)
}

// View is the newest view that is believed.
func (m *Member) View() election.State {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.view
}

// Acknowledged is the newest view, but with the primary and the epoch that this replica has
// acknowledged. The error says why it can't be in that group.
func (m *Member) AcknowledgedView() (election.State, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	view := m.view
	view.Primary, view.Epoch = m.knownPrimary, uint64(m.role.epoch())
	return view, m.checkCompatible()
}

// compatible compares this replica with the group that it joins, or has joined: that has the last
// word on versions, whoever leads later.
func (m *Member) checkCompatible() error {
	switch g := m.view.Group; {
	case g.IsZero():
		return nil
	case m.group != 0 && m.group != g.ID: // the view is believed
		return errReplaced
	case m.role != joining{}:
		return nil
	default:
		return m.CheckCompatible(m.view)
	}
}

// GoTogether says whether two replicas may be in one group, by their versions and those that each
// is compatible with: whoever does the same as a third one does the same.
func VersionsCompatible(one, other string) bool {
	others := strings.Split(other, ",")
	return slices.ContainsFunc(strings.Split(one, ","), func(v string) bool { return slices.Contains(others, v) })
}

// Registered is where another replica is reached, if it is registered.
func (m *Member) Registered(other election.Member) (election.Replica, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return registered(m.view, other)
}

func registered(view election.State, other election.Member) (election.Replica, bool) {
	r, ok := view.Replica(other.Name)
	return r, ok && r.Member == other
}

// FindLeader waits until the store names a primary that is alive, which is followed then. Who has a
// state knows whom it has followed. If replaces isn't 0, an operator wants this replica to begin
// the group anew instead, in the place of the one with this id, which is down.
func (m *Member) FindPrimary() (replaces uint64, err error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.role != (joining{}) {
		return 0, nil
	}
	for warned := false; ; {
		if err := m.checkCompatible(); err != nil {
			return 0, err
		}
		if _, ok := registered(m.view, m.view.Primary); ok && m.view.Primary != m.Self {
			m.knownPrimary, m.fence = m.view.Primary, m.view.InSyncRevision
			return 0, nil
		}
		if old := m.replaceGroup; old != 0 {
			m.replaceGroup = 0
			return old, nil
		}
		if !warned && m.view.IsDown() {
			warned = true
			m.Log.Error(errDown.Error(), "group", fmt.Sprintf("%x", m.view.Group.ID))
		}
		if err := m.awaitSignal(m.ctx, m.signals.changed, nil); err != nil {
			return 0, err
		}
	}
}

// BeginAnew lets a replica that waits in FindLeader take the place of a group that is down, by an
// operator's act. The error says why it mustn't. The store has the last word.
func (m *Member) ReplaceGroup(old uint64) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.view.Group.ID != old:
		return fmt.Errorf("replica: the group to be replaced is %x, and there is group %x", old, m.view.Group.ID)
	case m.role != (joining{}):
		return errors.New("replica: this replica has the group's state, or is about to: wait for it")
	case !m.view.IsDown():
		return GroupNotDownError(old, m.view.InSync)
	}
	m.replaceGroup = old
	m.notify(changes{state: true})
	return nil
}

// NotDown is why a group can't be begun anew.
func GroupNotDownError(group uint64, inSync []election.Member) error {
	return fmt.Errorf("replica: group %x isn't begun anew: in-sync replicas of it are alive (%v); stop them first",
		group, inSync)
}

// AwaitEpoch waits until this replica acknowledges an epoch, or a later one: until it is asked by
// who was elected (R12.1). It says false if ctx ends before.
func (m *Member) AwaitEpoch(ctx context.Context, e orderstate.Epoch) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.await(ctx, func() bool { return m.role.epoch() >= e }) == nil
}

// AwaitPrimary is AwaitEpoch for the epoch of a view. Its primary, if it hasn't asked, is followed
// all the same: its answer to the stream says whether it still counts this replica.
func (m *Member) AwaitPrimary(ctx context.Context, view election.State) {
	m.mu.Lock()
	defer m.mu.Unlock()
	e := orderstate.Epoch(view.Epoch)
	_ = m.await(ctx, func() bool { return m.role.epoch() >= e })
	if m.ctx.Err() == nil && m.role.epoch() < e {
		m.knownPrimary, m.fence = view.Primary, view.InSyncRevision
	}
}

var (
	// errReplaced ends an incarnation whose group an operator has begun anew, without its state.
	errReplaced = errors.New(
		"replica: the group was replaced: an operator has begun it anew, without the state that this replica had",
	)
	errDown = errors.New("replica: the group is down: the processes that had its state have ended, or don't reach " +
		"etcd. It comes back when one of these does, or one with its disk. If none will, keep the data by starting " +
		"a replica with replica.RecoverFrom and the newest journal (see understudyctl inspect). Only if no journal " +
		"is left, discard the data with replica.ReplaceGroup or understudyctl new-group")
)

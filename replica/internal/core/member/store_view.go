package member

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/rules/lifecycle"
)

// ObserveView is called with each view of the store, from a read or from the watch. view.StoreError
// is set if the store's data is stale, for example after a restore from a backup. ObserveView then
// records only that error.
func (m *State) ObserveView(view election.State) {
	m.mu.Lock()
	before := m.storeErr
	m.storeErr = view.StoreError

	// Reads and the watch can overtake each other, so ignore a view that precedes the current one.
	if view.StoreError == nil && !isOlder(view, m.view) {
		m.view = view

		// A backup also learns the group's settings from each new primary, and the record of an
		// earlier epoch must not undo those. A replica without any settings yet (protocol 0) takes
		// them regardless.
		if orderstate.Epoch(view.Epoch) >= m.role.epoch() || m.protocol() == 0 {
			m.applyGroupRecord(view.Group)
		}

		// This backup has been made the primary, as in a handover. Close its stream to the former
		// primary (upstream), because it begins the takeover only when that has ended.
		if view.Primary == m.Self && m.upstream != nil && orderstate.Epoch(view.Epoch) > m.role.epoch() {
			m.upstream.cancel(errPrimary)
		}

		// Each registration names a stable entry in that replica's journal. A primary whose log
		// lacks one has lost acknowledged writes. It is then refuted, and admits no more calls.
		if pr := m.primary(); pr != nil {
			pr.refuted = m.lacksStableEntries()
		}
	}

	// If the store has another group than the one whose state this replica holds (0 if none), an
	// operator has replaced the group. The old state must no longer be served.
	if m.group != 0 && !m.view.Group.IsZero() && m.view.Group.ID != m.group {
		m.end(fmt.Errorf("%w: group %x by %x", errReplaced, m.group, m.view.Group.ID))
	}
	m.notify(changes{state: true})
	m.mu.Unlock()

	// Log only changes, because every view of a stale store repeats the error.
	switch {
	case view.StoreError != nil:
		if before == nil || before.Error() != view.StoreError.Error() {
			m.Log.During(logs.Outage).Error(
				"etcd data is stale; keeping state and log, and suspending failover", "err", view.StoreError)
		}
	case before != nil:
		m.Log.Info("etcd data is no longer stale")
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

// View returns the newest accepted view of the store.
func (m *State) View() election.State {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.view
}

// UpdateCandidate sets the inputs of c that describe this replica. It returns an error if the
// replica is incompatible with the group.
func (m *State) UpdateCandidate(c *lifecycle.Candidate) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	c.Acknowledged = m.knownPrimary
	c.AcknowledgedEpoch = uint64(m.role.epoch())
	c.Standing = m.standing()
	c.Stable = m.level() == understudy.Stable
	c.MinInSync = m.minInSync
	c.Timeouts = m.Timeouts()
	bk := m.backup()
	c.Recovering = bk != nil && bk.recovering
	c.Ahead = ""
	c.LogIncomplete = bk != nil && bk.mayBeIncomplete()

	// An earlier takeover found a peer with entries that this replica lacks.
	if bk != nil && bk.isBehind() {
		c.Ahead = bk.staleness.Behind.Peer
	}
	return m.checkCompatible()
}

// checkCompatible returns an error if the group was replaced or this replica cannot join it. Once
// the replica has joined, its version is not checked again, even if the primary changes.
func (m *State) checkCompatible() error {
	switch g := m.view.Group; {
	case g.IsZero(), g.Reserved:
		return nil
	case m.group != 0 && m.group != g.ID: // a real replacement: views of a rolled-back etcd never reach m.view
		return errReplaced
	case m.role != joining{}:
		return nil
	default:
		return m.CheckCompatible(m.view)
	}
}

// VersionsCompatible reports whether two comma-separated version lists intersect. Two releases that
// behave like the same third release are compatible with each other.
func VersionsCompatible(one, other string) bool {
	others := strings.Split(other, ",")
	return slices.ContainsFunc(strings.Split(one, ","), func(v string) bool { return slices.Contains(others, v) })
}

// Registered returns the registration of the given incarnation, if it has one.
func (m *State) Registered(other election.Member) (election.Replica, bool) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return registered(m.view, other)
}

func registered(view election.State, other election.Member) (election.Replica, bool) {
	r, ok := view.Replica(other.Name)
	return r, ok && r.Member == other
}

// FindPrimary waits until the store names a running primary that this replica can join, and records
// it. It returns at once if the replica is past joining, because it then knows its primary.
func (m *State) FindPrimary() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.role != (joining{}) {
		return nil
	}

	for warned := false; ; {
		if err := m.checkCompatible(); err != nil {
			return err
		}

		// The record keeps naming a primary that has failed. Only a registration shows that it
		// runs.
		if _, ok := registered(m.view, m.view.Primary); ok && m.view.Primary != m.Self {
			m.knownPrimary = m.view.Primary
			m.electedAt = m.view.InSyncRevision
			return nil
		}

		// Two waits may need an operator, so log their reason, once: the group's name is reserved
		// for a restore from a snapshot, or no in-sync replica is running.
		if !warned && m.view.Group.Reserved {
			warned = true
			m.Log.Info("waiting for understudyctl snapshot restore")
		} else if !warned && m.view.IsDown() {
			warned = true
			m.logDown()
		}

		if err := m.awaitSignal(m.ctx, m.signals.changed, nil); err != nil {
			return err
		}
	}
}

// logDown tells an operator how to resume the group, which is down.
func (m *State) logDown() {
	m.Log.Error(errDown.Error(), "group_id", fmt.Sprintf("%x", m.view.Group.ID))
}

// Identity returns the ID and the secret of the member's group, or zero values before it joins.
func (m *State) Identity() (group uint64, secret []byte) {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.group, m.secret
}

// IfDown calls f with the member's lock held if the group old is down and this replica has none of
// its state. Otherwise it returns an error.
func (m *State) IfDown(old uint64, f func() error) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.view.Group.HasReplaced(old):
		return fmt.Errorf("replica: the group was already replaced by %v; the current group is %x",
			m.view.Primary, m.view.Group.ID)
	case m.view.Group.ID != old:
		return fmt.Errorf("replica: cannot replace group %x: the current group is %x", old, m.view.Group.ID)
	case m.ctx.Err() != nil:
		return errors.New("replica: cannot replace the group: this replica is restarting; try again")
	case m.role != (joining{}):
		return errors.New("replica: cannot replace the group: this replica has its state; wait for it to recover")
	case !m.view.IsDown():
		return lifecycle.GroupNotDownError(old, m.view.InSync)
	}
	return f()
}

// AwaitEpoch waits until this replica has answered the Prepare of epoch e or a later one. It
// returns false if ctx ends first.
func (m *State) AwaitEpoch(ctx context.Context, e orderstate.Epoch) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.await(ctx, func() bool { return m.role.epoch() >= e }) == nil
}

// AwaitPrimary waits until this replica has acknowledged the epoch of view, or ctx ends. If the new
// primary's Prepare request does not arrive, it still switches to that primary, which rejects the
// replication stream if this replica was evicted.
func (m *State) AwaitPrimary(ctx context.Context, view election.State) {
	m.mu.Lock()
	defer m.mu.Unlock()
	e := orderstate.Epoch(view.Epoch)
	_ = m.await(ctx, func() bool { return m.role.epoch() >= e })
	if m.ctx.Err() == nil && m.role.epoch() < e {
		m.contact.ObservePrimary(false, false)
		m.knownPrimary = view.Primary
		m.electedAt = view.InSyncRevision
	}
}

var (
	// errReplaced ends an incarnation whose group an operator has replaced.
	errReplaced = errors.New(
		"replica: the group was replaced: an operator re-created it without this replica's state",
	)

	errDown = errors.New("replica: the group is down: all in-sync replicas have stopped or cannot reach " +
		"etcd. Restart them with their journals. If that is impossible, keep the data by passing " +
		"the newest journal or snapshot to understudyctl snapshot restore. Only if " +
		"none is left, discard the data with understudyctl replace-group")
)

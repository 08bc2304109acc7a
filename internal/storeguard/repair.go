package storeguard

import (
	"context"
	"errors"
	"fmt"

	"github.com/understudy-rpc/understudy/election"
)

// A Claim is what a primary knows the group's record should contain; see [Store.Reassert].
type Claim struct {
	Epoch uint64
	// InSyncRevision is the group's in-sync revision at the start of the epoch.
	InSyncRevision int64
	// InSync lists the primary and the backups that hold every acknowledged write.
	InSync []election.Member
	// Revision is the highest store revision that any of the replicas has seen.
	Revision int64
	// LostUpTo raises election.Group.LostUpTo.
	LostUpTo uint64
	// CallsLost sets election.Group.Forced and CallsLost.
	CallsLost bool
	// NewEpoch makes [Store.Reattach] elect the record's primary again, in the same transaction.
	NewEpoch bool
}

// ErrDiverged means that the group was changed independently in two copies of the store.
var ErrDiverged = errors.New("election: the group was changed independently in two copies of the store")

// Reassert repairs a rolled-back store by overwriting its record, stale, with the primary's state
// c. The caller must have verified that no member of c's epoch has seen a later epoch. Reassert
// fails if the record has diverged from c, because another primary may then have acknowledged
// writes.
func (g *Store) Reassert(ctx context.Context, stale election.State, c Claim) error {
	want, err := g.planRepair(stale, c)
	if err != nil {
		return err
	}
	if err := g.checkFence(stale); err != nil {
		return err // repairing the old store would leave two that can elect a primary
	}
	return g.write(ctx, "repair", want, func() error { return g.Election.Repair(ctx, stale, want) })
}

// planRepair returns the record with which a primary overwrites stale, the record in a store that
// was rolled back, as by a restore of etcd. c has the primary's epoch and in-sync set. g.newest is
// the last valid record that it has read, and g.known also covers what others have reported. An
// InSyncRevision is the store's revision at a change of the in-sync set; c's is from the start of
// the epoch.
func (g *Store) planRepair(stale election.State, c Claim) (election.State, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	want := g.newest

	// This primary has a successor. Writing its own record back would depose that one, and clients
	// would lose the writes that it has acknowledged.
	latest := max(g.known.Epoch, stale.Epoch)
	if latest > c.Epoch || want.Epoch != c.Epoch {
		return want, fmt.Errorf("election: epoch %d was superseded by epoch %d", c.Epoch, latest)
	}

	// A record that was merely rolled back is part of this primary's history. These two are not:
	// another primary has used the restored store, and may have acknowledged writes that this one
	// lacks. A repair would discard them without an error.
	olderEpochContinued := stale.Epoch < c.Epoch && stale.InSyncRevision > c.InSyncRevision
	epochWasReused := stale.Epoch == c.Epoch && stale.Primary != want.Primary
	if olderEpochContinued || epochWasReused {
		return want, ErrDiverged
	}

	// A peer or a client may report a change of the in-sync set that this primary has never read.
	// Unless that is its own last write, a second primary made it. For example, the predecessor
	// evicted this replica and acknowledged more writes; a restored store then forgot the eviction,
	// and elected this replica. A repair would discard those writes.
	unreadChange := g.known.InSyncRevision > want.InSyncRevision
	wroteSinceRead := g.wroteAfter >= want.InSyncRevision
	foreignChange := unreadChange && !wroteSinceRead

	// There is one exception. If this process saw the store lose its epoch, and the store now has
	// it again, the operator has switched back to this primary's copy of the store's data. The
	// operator has thereby chosen to discard what the second primary did.
	chosen := g.rolledBackEpoch == c.Epoch && stale.Epoch == c.Epoch
	if foreignChange && !chosen {
		return want, ErrDiverged
	}

	want.InSync = c.InSync
	want.Group.LostUpTo = max(want.Group.LostUpTo, c.LostUpTo)
	if c.CallsLost {
		want.Group.Forced = true
		want.Group.CallsLost = true
	}

	// A process that has seen a higher revision would reject the repaired record as stale.
	want.Revision = max(stale.Revision, g.known.Revision, g.known.InSyncRevision, c.Revision)
	return want, nil
}

// write runs a transaction that changes the in-sync set, and validates the store afterwards.
func (g *Store) write(ctx context.Context, op string, before election.State, transaction func() error) error {
	return g.confirm(ctx, op, g.recordWrite(op, before, transaction()))
}

// recordWrite returns the outcome of a change of the in-sync set that has returned err. On success
// it records at once that InSyncRevision exceeds before.Revision, to detect even a rollback before
// the next read.
func (g *Store) recordWrite(op string, before election.State, err error) error {
	if err == nil || election.IsUnknown(err) {
		g.mu.Lock()
		g.wroteAfter = max(g.wroteAfter, before.Revision)
		g.mu.Unlock()
	}
	if err == nil {
		g.Learn(Version{Group: before.Group.ID, InSyncRevision: before.Revision + 1})
	}
	if fenced := g.checkFence(before); err == nil && fenced != nil { // the new store may lack the write
		return &election.UnknownOutcomeError{Op: op, Err: fenced}
	}
	return err
}

// compareEpochs compares s, a record that was just read, with the last accepted one. It notes if
// the store has lost an epoch, as after a restore of etcd. It calls OnDiverged if a primary was
// elected from such a store, because that primary may lack acknowledged writes. before is the
// version known when the read started.
func (g *Store) compareEpochs(before Version, s election.State) {
	g.mu.Lock()
	last := g.newest
	isComparable := s.Group.ID == last.Group.ID && !s.Primary.IsZero() && g.checkFenceLocked(s) == nil

	diverged := false
	switch {
	case !isComparable:
	// s is another group's, has no epoch, or comes from a store that the group has left.
	case s.Epoch < last.Epoch && before.Epoch == last.Epoch:
		// The later epoch was known before the read began, so the read was not merely slow: the
		// store has lost that epoch. planRepair needs to know that if the epoch reappears.
		g.rolledBackEpoch = last.Epoch
	case s.Epoch > last.Epoch && s.Epoch != g.divergedEpoch: // report each epoch once
		// An epoch is the store revision of its election. If the new epoch precedes or lacks a
		// known change of the in-sync set, its primary was elected from a rolled-back store.
		diverged = s.InSyncRevision < last.InSyncRevision || int64(s.Epoch) <= last.InSyncRevision
		if diverged {
			g.divergedEpoch = s.Epoch
		}
	}
	g.mu.Unlock()

	if diverged && g.OnDiverged != nil {
		g.OnDiverged(fmt.Errorf("%w: by %v in epoch %d and by %v in epoch %d", ErrDiverged,
			last.Primary, last.Epoch, s.Primary, s.Epoch))
	}
}

package storeguard

import (
	"context"
	"errors"

	"github.com/understudy-rpc/understudy/election"
)

// revisionsPerGeneration divides revisions, and therefore epochs, into generations. Re-attaching a
// group starts the next one, so its revisions exceed any that the old store can still produce.
const revisionsPerGeneration = 1_000_000_000_000

func generationOf(revision int64) int64 { return revision / revisionsPerGeneration }

// Fence makes the Store reject all records of generations before the given one, including those of
// reads in progress. It returns the earliest generation that was acceptable until then.
func (g *Store) Fence(generation int64) (previous int64) {
	g.mu.Lock()
	defer g.mu.Unlock()
	previous = g.generationLocked()
	g.fence = max(g.fence, generation)
	return previous
}

// Generation returns the earliest generation whose records the Store accepts.
func (g *Store) Generation() int64 { return g.Fence(0) }

func (g *Store) generationLocked() int64 { return max(g.fence, generationOf(g.known.InSyncRevision)) }

// checkFence returns a *StaleError if s comes from a store that the group has left.
func (g *Store) checkFence(s election.State) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.checkFenceLocked(s)
}

func (g *Store) checkFenceLocked(s election.State) error {
	if s.Group.ID == g.known.Group && generationOf(s.InSyncRevision) < g.generationLocked() {
		return &StaleError{Group: g.known.Group, Reason: "its record predates the group's re-attachment"}
	}
	return nil
}

// LastRecord returns the last accepted record as a Claim, for a replica that is not the primary. It
// fails if the group is known to have changed since.
func (g *Store) LastRecord() (Claim, error) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.isBehindLocked() {
		return Claim{}, errors.New("election: this replica has missed the latest change of the group's record")
	}
	return Claim{Epoch: g.newest.Epoch, InSyncRevision: g.newest.InSyncRevision, InSync: g.newest.InSync}, nil
}

// CheckClaim returns an error if c may not overwrite the record stale.
func (g *Store) CheckClaim(stale election.State, c Claim) error {
	want, err := g.planRepair(stale, c)
	if err != nil {
		return err
	}
	return stale.CheckRepair(want)
}

// Reattach is like Reassert, but starts a new generation and also accepts an empty store. Every
// running member of c's epoch must have been fenced at that generation, and by this caller alone.
func (g *Store) Reattach(ctx context.Context, stale election.State, c Claim, generation int64) error {
	want, err := g.planRepair(stale, c)
	if err != nil {
		return err
	}
	if generationOf(want.Revision) >= generation {
		return ErrConcurrentReattach
	}
	want.Revision = generation * revisionsPerGeneration
	want.InSyncRevision = want.Revision
	if c.NewEpoch {
		want.Epoch = uint64(want.Revision)
		want.FirstOrderNum = 0 // no handover has fixed the start of this epoch
	}

	err = g.write(ctx, "reattach", want, func() error { return g.Election.Repair(ctx, stale, want) })
	if election.IsUnknown(err) {
		if _, readErr := g.Read(ctx); readErr == nil { // only a record of the new generation passes the fence
			return nil
		}
	}
	return err
}

// ErrConcurrentReattach means that another attempt has taken the generation.
var ErrConcurrentReattach = errors.New("election: another attempt is re-attaching the group")

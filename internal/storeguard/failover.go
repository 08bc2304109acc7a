package storeguard

import (
	"context"
	"errors"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/timeouts"
)

// A failover reads the record, elects a primary and evicts the former one, within milliseconds.
// Each write commits only on the record that the request before it has returned, and that the Store
// has accepted. Its result is therefore the record, and no read is needed before or after it.

// maxCursorAge is how long the result of a request stands in for a read. A store can be restored to
// a backup with the same record, which only its lower revision reveals, and only to a read.
const maxCursorAge = 250 * time.Millisecond

// A timedCursor is the result of a request that started at began.
type timedCursor struct {
	cursor election.Cursor
	began  time.Time
}

// ElectWithResult is like Election.Elect, but has its own deadline. It takes one request if the
// record is still that of a recent Read, and then returns the new record, validated like that of a
// Read. If it returns the zero State and no error, or an unknown outcome, the caller must read it.
func (g *Store) ElectWithResult(
	ctx context.Context, self election.Registration, seen uint64, keepFormer bool,
) (election.State, error) {
	ctx, cancel := context.WithTimeout(ctx, timeouts.StoreRequest)
	defer cancel()

	at := timedCursor{began: time.Now()}
	if read := g.take(&g.lastRead); g.isCurrent(read) {
		at.cursor = read.cursor
	}
	epoch, err := g.Election.Elect(election.WithCursor(ctx, &at.cursor), self, seen, keepFormer)
	if err != nil {
		return election.State{}, err
	}

	// An Election that ignores cursors leaves the record from before the election in it.
	elected := at.cursor.State()
	if elected.Epoch != epoch || !g.acceptWritten(at) {
		return election.State{}, nil
	}

	g.mu.Lock()
	defer g.mu.Unlock()
	g.lastElection = at
	return elected, nil
}

// removeAfterElection removes members in one request, if the record is still the result of this
// process's recent election. Otherwise it writes nothing and returns election.ErrStaleView.
func (g *Store) removeAfterElection(ctx context.Context, epoch uint64, members []election.Member) error {
	elected := g.take(&g.lastElection)
	if !g.isCurrent(elected) {
		return election.ErrStaleView
	}

	request, cancel := context.WithTimeout(ctx, timeouts.StoreRequest)
	defer cancel()
	at := timedCursor{cursor: elected.cursor, began: time.Now()}
	err := g.Election.RemoveInSync(election.WithCursor(request, &at.cursor), epoch, members...)
	if errors.Is(err, election.ErrStaleView) {
		return err
	}

	err = g.recordWrite(opRemove, elected.cursor.State(), err)
	if err == nil && g.acceptWritten(at) {
		return nil
	}
	return g.confirm(ctx, opRemove, err)
}

// take returns the value of a field of g, and clears the field.
func (g *Store) take(field *timedCursor) timedCursor {
	g.mu.Lock()
	defer g.mu.Unlock()
	c := *field
	*field = timedCursor{}
	return c
}

// isCurrent reports whether c may stand in for a read: it is recent, and nothing that this process
// has learned contradicts it.
func (g *Store) isCurrent(c timedCursor) bool {
	s := c.cursor.State()
	if s.Group.IsZero() || time.Since(c.began) > maxCursorAge {
		return false
	}

	g.mu.Lock()
	defer g.mu.Unlock()

	// A peer may know a later version, which the store has lost in a rollback. The revision does
	// not count, because unrelated writes raise it.
	known := g.known
	isKnownVersion := s.Group.ID == known.Group && s.Epoch == known.Epoch && s.InSyncRevision == known.InSyncRevision
	return isKnownVersion && g.staleErr == nil && g.checkFenceLocked(s) == nil
}

// acceptWritten accepts the result of a transaction, and reports whether it may stand in for a
// read. Like an epoch that was read, the result's is then known before a later Fence returns.
func (g *Store) acceptWritten(c timedCursor) bool {
	g.mu.Lock()
	isStale := g.staleErr != nil
	g.mu.Unlock()

	// The store may have been rolled back since the write, and accept would clear that report.
	s := c.cursor.State()
	if isStale || s.Group.IsZero() {
		return false
	}
	return g.accept(s) == nil && g.isCurrent(c)
}

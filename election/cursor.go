package election

import (
	"context"

	"github.com/understudy-rpc/understudy/election/record"
)

// A Cursor holds the contents that one request has read or written, so that the next transaction
// can commit on them without reading the store. A failover uses it to save requests:
//
//	var cursor election.Cursor
//	ctx = election.WithCursor(ctx, &cursor)
//	seen, err := e.Read(ctx)                           // fills the cursor
//	epoch, err := e.Elect(ctx, self, seen.Epoch, true) // one request, which advances the cursor
//	err = e.RemoveInSync(ctx, epoch, seen.Primary)     // one request, which advances it again
//
// Only Read, Elect and RemoveInSync use a Cursor. Read fills an empty one. A transaction advances
// it only if it has committed on the cursor's contents and the Backend has reported the result, and
// otherwise empties it. If the store no longer has those contents, Elect reads it as usual, and
// RemoveInSync returns ErrStaleView, so that its caller can validate the store first.
//
// The zero Cursor is empty. A Cursor may be copied, but is not safe for concurrent use.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
type Cursor struct {
	owner    *election // nil if the cursor is empty; only its Backend understands contents.Version
	contents Contents
}

type cursorKey struct{}

// WithCursor returns a context whose requests use c. The cursor is in the context so that it passes
// through every wrapper of an Election. An Election that does not come from [New] ignores it.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func WithCursor(ctx context.Context, c *Cursor) context.Context {
	return context.WithValue(ctx, cursorKey{}, c)
}

// cursorIn returns the Cursor of ctx, or nil.
func cursorIn(ctx context.Context) *Cursor {
	c, _ := ctx.Value(cursorKey{}).(*Cursor)
	return c
}

// State returns the State at the cursor, or the zero State if the cursor is empty. After a
// transaction it has the record that was written, with the registrations of the earlier read. Its
// Revision is then the lowest that the write can have had.
func (c Cursor) State() State {
	if c.owner == nil {
		return State{}
	}
	return c.contents.State()
}

// applyAt commits a transition on the contents of cursor, in one request. It returns ErrConflict if
// nothing was written, and only a read can show whether the transition applies.
func (e *election) applyAt(ctx context.Context, cursor *Cursor, op string, t transition) (epoch uint64, err error) {
	at := *cursor
	*cursor = Cursor{}
	if at.owner != e {
		return 0, ErrConflict
	}

	base := at.contents
	change, err := t(base)
	if err != nil { // the reason may be outdated, such as a registration that has since been renewed
		return 0, ErrConflict
	}

	var version any
	commit, err := newCommit(op, base, change)
	if err != nil {
		return 0, err
	}
	commit.OnCommit = func(v any) { version = v }
	if err := e.backend.Commit(ctx, commit); err != nil {
		return 0, err
	}

	if version != nil {
		*cursor = Cursor{owner: e, contents: Contents{
			Revision: base.Revision + 1, Record: commit.Record, Replicas: base.Replicas, Version: version,
		}}
	}
	return change.Epoch, nil
}

// newCommit returns the write that makes the change c to base.
func newCommit(op string, base Contents, c record.Change) (Commit, error) {
	updated, err := base.Record.Update(base.Revision, c.State)
	return Commit{Op: op, Base: base, Unchanged: c.Unchanged, Record: updated}, err
}

package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"iter"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/replay"
	"github.com/understudy-rpc/understudy/journal/archive"
)

// A batch ends after the entry that reaches one of these limits.
const (
	maxBatchChanges = 5000
	maxBatchBytes   = 4 << 20
)

// advance delivers the entries that follow the sink's position in the sink's timeline. If that
// timeline is not the newest, its end is a dead end, which advance returns as an error.
func (m *mirror) advance(ctx context.Context, newest archive.Timeline) error {
	if m.status.Position.isZero() {
		return errEmptySink
	}
	t, err := archive.NamedTimeline(m.Group, m.status.Position.Timeline)
	if err != nil {
		return fmt.Errorf("the sink's position is invalid: %w", err)
	}

	var superseded error // the result once the timeline is finished
	if t.Name != newest.Name {
		superseded = fmt.Errorf("%w: the group has continued in timeline %s", archive.ErrNotArchived, newest.Name)
	}

	if m.state == nil {
		// Look ahead before rebuilding the state. At a dead end such as a promotion, a reset
		// replaces the state anyway, and this release may be unable to execute the old entries.
		hasMore, err := m.peek(ctx, t, m.status.Position.inLog())
		if err != nil {
			return err
		}
		if !hasMore && superseded != nil {
			return superseded
		}

		if err := m.loadEarlierBase(ctx, t); err != nil {
			return err
		}
	}

	b := &batcher{mirror: m}
	err = b.executeTail(ctx, t)

	// Deliver the collected entries even if a later entry has failed. But if a commit has failed,
	// its batch is still pending, and the next poll must resolve that batch first.
	if m.pending == nil {
		err = cmp.Or(b.flush(ctx), err)
	}
	return cmp.Or(err, superseded)
}

// peek reports whether the log has an entry that follows p. It returns an error if p is a dead end,
// or if the store fails.
func (m *mirror) peek(ctx context.Context, t archive.Timeline, p archive.Position) (bool, error) {
	for _, err := range m.reader.Tail(ctx, t, p) {
		return err == nil, err
	}
	return false, nil
}

// batcher executes entries, collects the changes of the verified ones, and commits them in batches.
type batcher struct {
	*mirror
	changes []Change
	size    int      // of changes, in bytes
	last    Position // the entry at which changes end; zero if the sink has every executed entry
}

// executeTail executes all records of t that follow the state's position. The caller must flush the
// last batch.
func (b *batcher) executeTail(ctx context.Context, t archive.Timeline) error {
	for record, err := range b.reader.Tail(ctx, t, b.executed.inLog()) {
		if err != nil {
			return err
		}
		if err := b.execute(ctx, record); err != nil {
			return err
		}
	}
	return nil
}

// execute executes the entries of one record, and commits a batch whenever one is full.
func (b *batcher) execute(ctx context.Context, record archive.Record) error {
	for step, err := range b.state.Continue(record.Log, record.Skipped) {
		if err = cmp.Or(err, b.verify(step, record.Release)); err != nil {
			// The state already has the effects of this entry, so a retry would skip the entry.
			b.closeState()
			return fmt.Errorf("%w: entry %d of %v: %w; run the mirror with that release",
				ErrRelease, step.Entry, record.Release, err)
		}
		if err := b.add(step); err != nil {
			return err
		}

		isFull := len(b.changes) >= maxBatchChanges || b.size >= maxBatchBytes
		if isFull {
			if err := b.flush(ctx); err != nil {
				return err
			}
		}

		if err := ctx.Err(); err != nil {
			return err
		}
	}
	return nil
}

// verify returns an error unless the rows of a step are known to be those of the group. accepted is
// the release with which the primary accepted the entry.
func (b *batcher) verify(step replay.Step, accepted archive.Release) error {
	// Without a checksum, only an equal version shows that the mirror computes the primary's rows.
	// Entries that the sink already has are exempt: an upgraded mirror executes them again to
	// rebuild its state, but does not deliver them.
	isNew := step.Entry > b.status.Position.Entry
	isOtherVersion := accepted.Version != b.Version
	if step.Unverified && isNew && isOtherVersion {
		return fmt.Errorf("it has no checksum, and the mirror has version %q", b.Version)
	}

	return checkOutput(step)
}

// add records that the state has executed a step, and collects the step's changes unless the sink
// already has them.
func (b *batcher) add(step replay.Step) error {
	b.executed = Position{Timeline: b.executed.Timeline, Entry: step.Entry, UnixMicro: step.Time.UnixMicro()}
	b.executing.Store(step.Entry + 1)

	// If the sink's last entry has another time in the log, a rollback has reused its number.
	// Discard the state, or the next poll would apply the later entries to the rows of the
	// discarded history.
	delivered := b.status.Position
	isRolledBack := step.Entry == delivered.Entry && b.executed != delivered
	if isRolledBack {
		b.closeState()
		return fmt.Errorf("entry %d: %w", step.Entry, archive.ErrDiscarded)
	}

	// After a restart, the entries up to the sink's position only rebuild the state.
	if step.Entry <= delivered.Entry {
		return nil
	}

	b.last = b.executed
	if step.Unverified {
		b.status.Unverified++
	}
	b.collectChanges(step)
	return nil
}

// collectChanges appends the changes of a step to the batch. It omits the library's internal
// tables, and deletions of rows that did not exist.
func (b *batcher) collectChanges(step replay.Step) {
	for _, c := range step.Changes {
		deletesNothing := c.Before == nil && c.After == nil
		if deletesNothing || b.IsInternal(c.Table) {
			continue
		}

		b.changes = append(b.changes, Change{
			Entry: step.Entry, Call: step.Call, Time: step.Time, Method: step.Method, Principal: step.Principal,
			Table: c.Table, Key: understudy.Path(c.Key), Before: c.Before, After: c.After,
		})
		b.size += len(c.Key) + len(c.Before) + len(c.After)
	}
}

// flush commits the collected entries, if there are any.
func (b *batcher) flush(ctx context.Context) error {
	if b.last.isZero() {
		return nil
	}

	b.pending = &Batch{From: b.status.Position, To: b.last, Changes: slices.Values(b.changes), Tables: b.Tables}

	// The pending batch owns the changes now, even if its commit fails.
	b.changes = nil
	b.size = 0
	b.last = Position{}

	return b.commit(ctx)
}

// reset replaces the sink's rows with those of a base of t that is past the dead end. bases are
// sorted newest first, and cause is the error that describes the dead end.
func (m *mirror) reset(ctx context.Context, t archive.Timeline, bases []archive.Base, cause error) error {
	from := m.status.Position
	wantsHistory := from.isZero() && m.options.history > 0
	isSameHistory := from.Timeline == t.Name && !errors.Is(cause, archive.ErrDiscarded)
	switch {
	case wantsHistory:
		bases = preferOlderThan(bases, time.Now().Add(-m.options.history))
	case isSameHistory:
		// An earlier base would lead to the same dead end, and repeat the changes on the way there.
		bases = slices.DeleteFunc(bases, func(b archive.Base) bool { return b.Entry <= from.Entry })
	}

	if err := m.load(ctx, t, bases); err != nil {
		return fmt.Errorf("%s; %w", cause.Error(), err)
	}

	to := m.executed
	if from.isZero() {
		m.options.log.Info("filling the sink", "timeline", to.Timeline, "entry", to.Entry)
	} else {
		m.options.log.Warn("replacing all rows of the sink", "from", from.Entry, "to", to.Entry, "err", cause)
	}

	m.pending = &Batch{From: from, To: to, Reset: cause.Error(), Changes: m.rowsAsChanges(to), Tables: m.Tables}
	return m.commit(ctx)
}

// rowsAsChanges captures the rows of the state, each as a change that creates the row at the given
// position. It omits the library's internal tables.
func (m *mirror) rowsAsChanges(at Position) iter.Seq[Change] {
	rows := m.state.Rows()
	return func(yield func(Change) bool) {
		for row := range rows {
			if m.IsInternal(row.Table) {
				continue
			}

			c := Change{
				Entry: at.Entry, Time: at.inLog().Time,
				Table: row.Table, Key: understudy.Path(row.Key), After: row.After,
			}
			if !yield(c) {
				return
			}
		}
	}
}

// preferOlderThan sorts bases in the order in which to try them for a history that begins at limit:
// first the bases up to limit, newest first, and then the later bases, oldest first. The argument
// must be sorted newest first, and is modified.
func preferOlderThan(bases []archive.Base, limit time.Time) []archive.Base {
	i := slices.IndexFunc(bases, func(b archive.Base) bool { return !b.Time.After(limit) })
	if i < 0 {
		i = len(bases)
	}

	newer, older := bases[:i], bases[i:]
	slices.Reverse(newer)
	return slices.Concat(older, newer)
}

// loadEarlierBase loads the newest base from which the log leads to the sink's position.
func (m *mirror) loadEarlierBase(ctx context.Context, t archive.Timeline) error {
	bases, err := m.reader.Bases(ctx, t)
	if err != nil {
		return err
	}

	// Compare the times too. After a rollback, a base with a lower entry number can belong to
	// another history than the sink's rows do.
	at := m.status.Position
	candidates := slices.DeleteFunc(bases, func(b archive.Base) bool {
		isEarlier := b.Entry < at.Entry && !b.Time.After(at.inLog().Time)
		isAtPosition := newPosition(t.Name, b.Position) == at
		return !isEarlier && !isAtPosition
	})
	return m.load(ctx, t, candidates)
}

// load restores the first of bases that is intact and is not itself a dead end. If there is none,
// it returns the reason for which it has rejected the first base.
func (m *mirror) load(ctx context.Context, t archive.Timeline, bases []archive.Base) error {
	var firstErr error
	for _, b := range bases {
		_, err := m.peek(ctx, t, b.Position)
		if err == nil {
			err = m.restore(ctx, t, b)
		}

		// Stop after a success, and after an error such as an outage of the store, which is no
		// reason to settle for another base.
		if !isDeadEnd(err) {
			return err
		}
		firstErr = cmp.Or(firstErr, err)
	}
	return cmp.Or(firstErr, fmt.Errorf("%w: timeline %s has no usable base yet", archive.ErrNotArchived, t.Name))
}

// restore downloads a base, and replaces the mirror's state with the base's. A failed download
// leaves the old state in place.
func (m *mirror) restore(ctx context.Context, t archive.Timeline, b archive.Base) (err error) {
	spool := newSpool()
	defer spool.Close()
	if err := m.reader.WriteBase(ctx, spool, t, b); err != nil {
		return err
	}

	m.closeState() // two states may not fit in memory
	m.executing.Store(b.Entry + 1)
	if m.state, err = m.open(spool.Reader()); err != nil {
		return fmt.Errorf("%w: the base at entry %d: %w", ErrRelease, b.Entry, err)
	}
	m.executed = newPosition(t.Name, b.Position)
	return nil
}

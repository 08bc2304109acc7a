package mirror

import (
	"cmp"
	"context"
	"errors"
	"fmt"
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

// advance delivers the entries that follow the sink's position in its timeline.
func (m *mirror) advance(ctx context.Context, newest archive.Timeline) error {
	if m.status.Position.isZero() {
		return errEmptySink
	}
	t, err := archive.NamedTimeline(m.Group, m.status.Position.Timeline)
	if err != nil {
		return fmt.Errorf("the sink's position is invalid: %w", err)
	}

	var end error // the result once the timeline is finished
	if t.Name != newest.Name {
		end = fmt.Errorf("%w: the group has continued in timeline %s", archive.ErrNotArchived, newest.Name)
	}

	if m.state == nil {
		// Look ahead first. At a dead end such as a promotion, this release may be unable to
		// execute the old entries, and need not.
		hasMore, err := m.peek(ctx, t, m.status.Position.inLog())
		if err != nil {
			return err
		}
		if !hasMore && end != nil {
			return end
		}
		if err := m.loadEarlierBase(ctx, t); err != nil {
			return err
		}
	}

	b := &batcher{mirror: m}
	err = b.executeTail(ctx, t)
	// The entries before an obstacle are delivered first. A failed commit is already pending.
	if m.pending == nil {
		err = cmp.Or(b.flush(ctx), err)
	}
	return cmp.Or(err, end)
}

// peek reports whether the log has an entry that follows p.
func (m *mirror) peek(ctx context.Context, t archive.Timeline, p archive.Position) (bool, error) {
	for _, err := range m.reader.Tail(ctx, t, p) {
		return err == nil, err
	}
	return false, nil
}

// batcher collects the changes of verified entries.
type batcher struct {
	*mirror
	changes []Change
	size    int      // of changes, in bytes
	last    Position // the entry at which changes end; zero if the sink has every executed entry
}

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

func (b *batcher) execute(ctx context.Context, record archive.Record) error {
	for step, err := range b.state.Continue(record.Log, record.Skipped) {
		if err = cmp.Or(err, b.verify(step, record.Release)); err != nil {
			b.closeState() // it has the effects of this entry, so a retry would pass over it
			return fmt.Errorf("%w: entry %d of %v: %w; run the mirror with that release",
				ErrRelease, step.Entry, record.Release, err)
		}
		if err := b.add(step); err != nil {
			return err
		}

		if len(b.changes) >= maxBatchChanges || b.size >= maxBatchBytes {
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

// verify returns an error unless the rows of a step are known to be those of the group.
func (b *batcher) verify(step replay.Step, accepted archive.Release) error {
	// An upgraded mirror executes old entries again, but does not deliver them.
	isNew := step.Entry > b.status.Position.Entry
	if step.Unverified && isNew && accepted.Version != b.Version {
		return fmt.Errorf("it has no checksum, and the mirror has version %q", b.Version)
	}
	return checkOutput(step)
}

// add records that the state has executed a step, and collects its changes if they are new.
func (b *batcher) add(step replay.Step) error {
	b.executed = Position{Timeline: b.executed.Timeline, Entry: step.Entry, UnixMicro: step.Time.UnixMicro()}
	b.executing.Store(step.Entry + 1)

	delivered := b.status.Position
	if step.Entry == delivered.Entry && b.executed != delivered {
		b.closeState() // or the next poll would deliver the later entries of this other history
		return fmt.Errorf("entry %d: %w", step.Entry, archive.ErrDiscarded)
	}
	if step.Entry <= delivered.Entry {
		return nil
	}

	b.last = b.executed
	if step.Unverified {
		b.status.Unverified++
	}
	for _, c := range step.Changes {
		deletesNothing := c.Before == nil && c.After == nil
		if deletesNothing || b.IsInternal(c.Table) {
			continue
		}
		b.changes = append(b.changes, Change{Entry: step.Entry, Call: step.Call, Time: step.Time, Method: step.Method,
			Principal: step.Principal, Table: c.Table, Key: understudy.Path(c.Key), Before: c.Before, After: c.After})
		b.size += len(c.Key) + len(c.Before) + len(c.After)
	}
	return nil
}

// flush commits the collected entries, if there are any.
func (b *batcher) flush(ctx context.Context) error {
	if b.last.isZero() {
		return nil
	}

	b.pending = &Batch{From: b.status.Position, To: b.last, Changes: slices.Values(b.changes), Tables: b.Tables}
	*b = batcher{mirror: b.mirror}
	return b.commit(ctx)
}

// reset replaces the sink's rows with those of a base that is past the obstacle.
func (m *mirror) reset(ctx context.Context, t archive.Timeline, bases []archive.Base, cause error) error {
	from := m.status.Position
	switch {
	case from.isZero() && m.options.history > 0:
		bases = preferOlderThan(bases, time.Now().Add(-m.options.history))
	case from.Timeline == t.Name && !errors.Is(cause, archive.ErrDiscarded):
		// An earlier base would lead to the same obstacle, and repeat the changes before it.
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

	rows := m.state.Rows()
	changes := func(yield func(Change) bool) {
		for row := range rows {
			c := Change{Entry: to.Entry, Time: to.inLog().Time, Table: row.Table, Key: understudy.Path(row.Key),
				After: row.After}
			if !m.IsInternal(row.Table) && !yield(c) {
				return
			}
		}
	}
	m.pending = &Batch{From: from, To: to, Reset: cause.Error(), Changes: changes, Tables: m.Tables}
	return m.commit(ctx)
}

// preferOlderThan reorders bases, which are sorted newest first. The result has those up to the
// limit, newest first, and then the later ones, oldest first.
func preferOlderThan(bases []archive.Base, limit time.Time) []archive.Base {
	i := slices.IndexFunc(bases, func(b archive.Base) bool { return !b.Time.After(limit) })
	if i < 0 {
		i = len(bases)
	}
	slices.Reverse(bases[:i])
	return slices.Concat(bases[i:], bases[:i])
}

// loadEarlierBase loads the newest base from which the log leads to the sink's position.
func (m *mirror) loadEarlierBase(ctx context.Context, t archive.Timeline) error {
	bases, err := m.reader.Bases(ctx, t)
	if err != nil {
		return err
	}

	at := m.status.Position
	return m.load(ctx, t, slices.DeleteFunc(bases, func(b archive.Base) bool {
		isEarlier := b.Entry < at.Entry && !b.Time.After(at.inLog().Time)
		return !isEarlier && newPosition(t.Name, b.Position) != at
	}))
}

// load restores the first intact base after which the log has no immediate obstacle.
func (m *mirror) load(ctx context.Context, t archive.Timeline, bases []archive.Base) error {
	var problem error
	for _, b := range bases {
		_, err := m.peek(ctx, t, b.Position)
		if err == nil {
			err = m.restore(ctx, t, b)
		}
		if !isDeadEnd(err) {
			return err
		}
		problem = cmp.Or(problem, err)
	}
	return cmp.Or(problem, fmt.Errorf("%w: timeline %s has no usable base yet", archive.ErrNotArchived, t.Name))
}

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

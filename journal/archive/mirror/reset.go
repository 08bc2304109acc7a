package mirror

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/journal/archive"
)

// listedTimeline is a timeline with its bases, newest first.
type listedTimeline struct {
	archive.Timeline
	bases []archive.Base
}

// resetAtDeadEnds lists the bases and follows the log once more. Wherever the log does not continue
// from the sink's position, it resets the sink from a base, and delivers the entries after that
// base.
func (m *mirror) resetAtDeadEnds(ctx context.Context, newest archive.Timeline) error {
	for {
		var remaining []listedTimeline
		for _, t := range remainingTimelines(m.timelines, m.status.Position, newest) {
			bases, err := m.reader.Bases(ctx, t)
			if err != nil {
				return err
			}
			remaining = append(remaining, listedTimeline{t, bases})
		}
		m.basesListed = time.Now()

		// A listing can miss a segment that arrives meanwhile, which must not cause a reset. A base
		// is uploaded after its segments, so only a hole that remains after the bases were listed
		// is real.
		cause := m.advance(ctx, newest)
		if cause == nil {
			cause = checkEndOfLog(m.status.Position, remaining[len(remaining)-1].bases)
		}
		if !isDeadEnd(cause) {
			return cause
		}

		if err := m.checkGroupID(newest); err != nil {
			return err
		}
		if err := m.checkNotLeft(newest); err != nil {
			return err
		}
		if err := m.reset(ctx, remaining, cause); err != nil {
			return err
		}
	}
}

// checkNotLeft returns an error if the sink has come from another archive, and is ahead of this
// one. The mirror may have been restarted with the location from before a move. A reset would then
// delete all history since the move.
func (m *mirror) checkNotLeft(newest archive.Timeline) error {
	at := m.status.Position
	hasTimeline := slices.ContainsFunc(m.timelines, func(t archive.Timeline) bool { return t.Name == at.Timeline })
	isAhead := at.GroupID() == newest.GroupID && at.inLog().Time.After(newest.Last.Time)
	if hasTimeline || !isAhead {
		return nil
	}

	m.timelines = nil // the next poll must find out whether the archive has grown
	return fmt.Errorf("the archive lacks timeline %s, and ends before the sink's position; "+
		"use the location that the replicas have now", at.Timeline)
}

// remainingTimelines returns the timelines that can have changes after the position at, in the
// order in which to deliver them. The last one is newest. all must be sorted oldest first.
func remainingTimelines(all []archive.Timeline, at Position, newest archive.Timeline) []archive.Timeline {
	current, err := archive.NamedTimeline(newest.Group, at.Timeline)
	isEmptySink := err != nil
	if isEmptySink || current.Name == newest.Name {
		return []archive.Timeline{newest}
	}

	// The archive lacks the sink's timeline if it has moved, or if the retention has deleted that.
	if i := slices.IndexFunc(all, func(t archive.Timeline) bool { return t.Name == current.Name }); i >= 0 {
		all = all[i:]
	}

	var remaining []archive.Timeline
	for _, t := range all {
		// No operator has accepted a third group, which may be a test restore.
		isFollowed := t.GroupID == current.GroupID || t.GroupID == newest.GroupID
		isBetween := t.Name != newest.Name && !t.Created.Before(current.Created)

		// The group may have written t to another archive, and then returned to the sink's
		// timeline. A reset from t would delete the history since then, which t cannot deliver.
		isSibling := t.GroupID == current.GroupID && t.Name != current.Name
		isObsolete := isSibling && t.Last.Time.Before(at.inLog().Time)

		if isFollowed && isBetween && !isObsolete {
			remaining = append(remaining, t)
		}
	}
	return append(remaining, newest)
}

// reset replaces the sink's rows with those of a base of the first timeline that has a usable one.
// cause is the error that describes the dead end.
func (m *mirror) reset(ctx context.Context, timelines []listedTimeline, cause error) error {
	var err error
	for _, t := range timelines {
		err = m.checkRecoverable(ctx, t.Timeline)
		if err == nil {
			err = m.load(ctx, t.Timeline, m.basesForReset(t, cause))
		}
		if !isDeadEnd(err) {
			break
		}
	}
	if errors.Is(err, errUnrecoverable) {
		m.timelines = nil // the next poll must find out whether the timeline has grown
	}
	if err != nil {
		return fmt.Errorf("%s; %w", cause.Error(), err)
	}

	from, to := m.status.Position, m.executed
	if from.isZero() {
		m.options.log.Info("filling the sink", "timeline", to.Timeline, "entry", to.Entry)
	} else {
		m.options.log.Warn("replacing all rows of the sink", "from", from.Entry, "to", to.Entry, "err", cause)
	}

	m.pending = m.newBatch(to, m.rowsAsChanges(to))
	m.pending.Reset = cause.Error()
	return m.commit(ctx)
}

// checkRecoverable returns errUnrecoverable if a reset from t could delete changes that only the
// sink has: t begins before what the archive retains of the sink's timeline, and does not lead to
// the sink's position.
//
// A group that runs from an old copy of the volumes writes such a timeline. It looks like a
// rollback, but production has not lost those changes, so only an operator may discard them.
func (m *mirror) checkRecoverable(ctx context.Context, t archive.Timeline) error {
	at := m.status.Position
	mayDiscard := t.GroupID == at.GroupID() && t.First.Time.Before(at.inLog().Time)
	precedesRetainedLog := slices.ContainsFunc(m.timelines, func(current archive.Timeline) bool {
		return current.Name == at.Timeline && t.First.Time.Before(current.First.Time)
	})
	if !mayDiscard || !precedesRetainedLog {
		return nil
	}

	hasMore, err := m.peek(ctx, t, at.inLog())
	if err != nil && !isDeadEnd(err) {
		return err
	}

	// If t has the sink's last entry, it delivers the deleted changes again.
	endsAtPosition := newPosition(at.Timeline, t.Last).isAt(at)
	isPromotionNext := errors.Is(err, archive.ErrNotArchived)
	if hasMore || endsAtPosition || isPromotionNext {
		return nil
	}
	return fmt.Errorf("%w; stop any copy of the group's volumes, or force a reset if understudyctl status "+
		"shows timeline %s", errUnrecoverable, t.Name)
}

// basesForReset returns the bases of t from which a reset can continue, in the order in which to
// try them. Unless the sink is empty, the first is the one that leaves the smallest gap in the
// sink's history.
func (m *mirror) basesForReset(t listedTimeline, cause error) []archive.Base {
	from := m.status.Position
	newestFirst := slices.Clone(t.bases)
	oldestFirst := slices.Clone(t.bases)
	slices.Reverse(oldestFirst)

	isSameTimeline := from.Timeline == t.Name
	switch {
	case from.isZero() && m.options.history > 0:
		return preferOlderThan(newestFirst, time.Now().Add(-m.options.history))
	case from.isZero():
		return newestFirst
	case from.GroupID() != t.GroupID:
		// The sink has none of a restored group's changes.
		return oldestFirst
	case isSameTimeline && !errors.Is(cause, archive.ErrDiscarded):
		// An earlier base would lead to the same dead end, and repeat the changes on the way there.
		return slices.DeleteFunc(oldestFirst, func(b archive.Base) bool { return b.Entry <= from.Entry })
	case isSameTimeline && from.isAt(m.lastDeadEnd):
		// An earlier base has already led back here. Compare times, as a rollback reuses numbers.
		return slices.DeleteFunc(oldestFirst, func(b archive.Base) bool { return !b.Time.After(from.inLog().Time) })
	default:
		// The log may have forked before the sink's position. The sink deletes its changes after an
		// earlier base, and receives again those that have survived.
		return preferOlderThan(newestFirst, from.inLog().Time)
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

// checkEndOfLog returns an error if a base is ahead of the log, whose end has then been deleted.
// Without this check, the sink of an idle group would lack those entries and look healthy.
func checkEndOfLog(end Position, newestFirst []archive.Base) error {
	if len(newestFirst) == 0 {
		return nil
	}

	// A rollback reuses entry numbers, so a base with a higher number but an earlier time is not
	// ahead of the log.
	base := newestFirst[0]
	hasHigherEntry := base.Entry > end.Entry
	hasEarlierTime := base.Time.Before(end.inLog().Time)
	if hasHigherEntry && !hasEarlierTime {
		return fmt.Errorf("%w: the log lacks entries %d to %d", archive.ErrMissing, end.Entry+1, base.Entry)
	}
	return nil
}

// errEmptySink counts as a dead end, so that an ordinary reset fills an empty sink.
var errEmptySink = errors.New("the sink has no position")

// errUnrecoverable counts as a dead end, so that a reset tries the next timeline.
var errUnrecoverable = errors.New("a reset would delete history that the archive no longer has")

// isDeadEnd reports whether err is a dead end: the log does not continue from a position, so the
// mirror can only proceed from a base.
func isDeadEnd(err error) bool {
	causes := []error{
		archive.ErrMissing, archive.ErrDamaged, archive.ErrNotArchived, archive.ErrDiscarded,
		errEmptySink, errUnrecoverable,
	}
	return slices.ContainsFunc(causes, func(target error) bool { return errors.Is(err, target) })
}

package archive

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

// An audit checks that a restore of the latest point would yield the primary's state, with only the
// keys of the current recipients. It walks the chain backwards from the head until it finds a base,
// and looks for the objects of another writer. The embedded findings hold the result.
//
// It reads names and no content, so it needs no key and no permission to download. It shares only
// the buffer with the uploader, and runs in its own goroutine.
type audit struct {
	store  Store
	buffer *buffer
	id     timelineID
	head   position // the last entry that the primary had uploaded when the audit began
	// since is the time of the previous audit's head, in Unix microseconds. Only the later segments
	// still need to be checked for another writer.
	since        int64
	fingerprint  string    // of the primary's recipients
	promoted     uint64    // the epoch of the latest promotion in its checkpoint, or 0
	epoch        uint64    // the primary's
	primarySince time.Time // when it took over

	findings
}

// findings is the result of an audit.
type findings struct {
	bases []base
	meta  []string

	// intactFrom is the earliest entry from which the log is known to lead to the head.
	intactFrom position
	hasBase    bool  // a usable base is at or after intactFrom
	logFault   error // why the log before intactFrom is unusable, or nil if no fault was found

	// conflict is not nil if readers would prefer someone else's objects, which do not lead to the
	// primary's state. It wraps errOtherWriter, unless they are a former primary's late upload.
	conflict error
}

var errOtherWriter = errors.New("another writer")

// run lists the store and fills in a.findings. It fails only if a listing fails; audit.fault
// returns what is wrong with the archive.
func (a *audit) run(ctx context.Context) (err error) {
	if err := a.checkLaterTimelines(ctx); err != nil {
		return err
	}

	dir := a.dirOf(a.id)
	if a.bases, err = dir.bases(ctx); err != nil {
		return err
	}
	if a.meta, err = dir.meta(ctx); err != nil {
		return err
	}
	return a.checkLog(ctx, dir)
}

func (a *audit) dirOf(id timelineID) timelineDir {
	return newTimelineDir(a.store, a.buffer.owner.Service, id.String())
}

// checkLaterTimelines sets a.conflict if the store has a later timeline than the primary's, because
// readers would prefer that one. It fails only if a listing fails.
func (a *audit) checkLaterTimelines(ctx context.Context) error {
	ids, err := timelinesOf(ctx, a.store, a.buffer.owner)
	if err != nil {
		return err
	}

	for _, id := range ids {
		if id.compare(a.id) <= 0 {
			continue
		}

		_, _, hasObjects, err := a.dirOf(id).contents(ctx)
		if err != nil {
			return err
		}
		if !hasObjects { // a failed upload can leave an empty directory, which readers ignore
			continue
		}

		// A former primary may have begun to upload the timeline before this primary took over.
		// That needs a repair too, but is no evidence of another writer.
		isLate := id.epoch < a.epoch && !id.created.After(a.primarySince)
		a.noteConflict(isLate, fmt.Sprintf("superseded timeline %v with %v", a.id, id))
	}
	return nil
}

// noteConflict records in a.conflict that readers would prefer someone else's objects. isLate means
// that they are a former primary's late upload, and not another writer's. what describes the action
// for the error message, as in "extended timeline T to entry 7".
func (a *audit) noteConflict(isLate bool, what string) {
	switch {
	case errors.Is(a.conflict, errOtherWriter): // keep it, because only an operator can stop a writer
	case isLate:
		a.conflict = fmt.Errorf("a late upload of a former primary has %s", what)
	default:
		a.conflict = fmt.Errorf("%w has %s", errOtherWriter, what)
	}
}

// checkLog follows the chain backwards from the head, as a reader does, until it reaches a usable
// base or a fault, and checks the recent segments for another writer. It stores the results in
// a.findings, and fails only if a listing fails. To bound its memory, it lists one hour at a time.
func (a *audit) checkLog(ctx context.Context, dir timelineDir) error {
	hours, err := dir.hours(ctx)
	if err != nil {
		return err
	}

	// next is the earliest segment of the chain so far. It starts as an empty segment at the head,
	// so that the chain leads to the primary's entry even if the store has newer ones.
	next := segment{after: a.head, last: a.head}
	a.markIntact(next)

	for _, hour := range slices.Backward(hours) {
		// Even after the walk has found a base or a fault, list every hour back to the previous
		// audit, because another writer may have added a segment in any of them.
		wasAudited := hour < hourOf(a.since)
		if a.hasVerdict() && wasAudited {
			break
		}

		all, err := dir.segmentsOf(ctx, hour)
		if err != nil {
			return err
		}

		// Appending next makes chain link this hour's segments to those of the later hours.
		linked := chain(append(all, next))
		earlier := linked[:len(linked)-1] // the last element is next
		for _, s := range slices.Backward(earlier) {
			a.follow(s)
		}
		a.checkBranches(all, linked)
		next = linked[0]
	}
	return nil
}

// hasVerdict reports whether the walk along the chain has ended, at a usable base or at a fault.
func (a *audit) hasVerdict() bool { return a.hasBase || a.logFault != nil }

// follow takes one step backwards along the chain, to s. If s ends where the intact log begins, and
// the current recipients can read it, follow adds it to the intact log. Otherwise it sets logFault.
func (a *audit) follow(s segment) {
	isEmpty := s.after == s.last // no restore reads it, so its recipients do not matter
	switch {
	case a.hasVerdict(): // the walk has ended, so ignore s
	case s.last != a.intactFrom:
		a.logFault = fmt.Errorf("lacks entries %d to %d", s.last.entry+1, a.intactFrom.entry)
	case !isEmpty && fingerprintOf(s.name) != a.fingerprint:
		a.logFault = fmt.Errorf("has entry %d only for other recipients", s.last.entry)
	default:
		a.markIntact(s)
	}
}

// markIntact extends the intact part of the log backwards over s, and sets hasBase if a usable base
// lies within s or at one of its ends.
func (a *audit) markIntact(s segment) {
	a.intactFrom = s.after
	a.hasBase = slices.ContainsFunc(a.bases, func(b base) bool { return s.mayHave(b.at) && a.isUsable(b) })
}

// isUsable reports whether b is encrypted to the current recipients, and no later promotion has
// replaced its state.
func (a *audit) isUsable(b base) bool {
	return fingerprintOf(b.name) == a.fingerprint && b.promoted >= a.promoted
}

// checkBranches sets a.conflict if a segment since the previous audit ends with an entry that the
// primary's log does not have. all has the segments of one hour, oldest first, and linked has those
// in the chain. Most segments outside the chain are harmless: repeated uploads, the flushes of
// backups, and those that the primary has added during the audit.
func (a *audit) checkBranches(all, linked []segment) {
	isLinked := setOf(linked)
	for _, s := range slices.Backward(all) {
		// Stop at the segments that the previous audit has checked, or at the worst finding.
		wasAudited := s.last.time < a.since
		hasFoundWriter := errors.Is(a.conflict, errOtherWriter)
		if wasAudited || hasFoundWriter {
			return
		}
		if isLinked[s] || !a.isForeign(s.last) {
			continue
		}

		// A former primary's late upload can hold entries that a rollback has discarded. It is a
		// conflict only while it is newer than the head, because readers follow the newest entry.
		isLate := s.last.time <= a.primarySince.UnixMicro()
		isNewest := s.last.compare(a.head) > 0
		if !isLate || isNewest {
			a.noteConflict(isLate, fmt.Sprintf("extended timeline %v to entry %d", a.id, s.last.entry))
		}
	}
}

// isForeign reports whether the primary's log certainly does not have the entry at p.
func (a *audit) isForeign(p position) bool {
	if own, ok := a.buffer.position(p.entry); ok {
		return own != p
	}

	// The buffer lacks the entry, perhaps because it has dropped it. Two cases are still certain:
	// the times of one log never decrease, and a log has no entry after its last.
	isOutOfOrder := p.entry <= a.head.entry && p.time > a.head.time
	isBeyondLog := p.entry > a.buffer.logState().last
	return isOutOfOrder || isBeyondLog
}

// fault returns why the latest point does not restore the primary's state, or nil if it does. Call
// it after run has succeeded.
func (a *audit) fault() error {
	switch {
	case a.conflict != nil:
		return a.conflict
	case a.hasBase:
		return nil
	case len(a.bases) == 0:
		return fmt.Errorf("timeline %v has no base", a.id)
	case !slices.ContainsFunc(a.bases, a.isUsable):
		return fmt.Errorf("timeline %v has no base for the current recipients and state", a.id)
	case a.logFault != nil:
		return fmt.Errorf("timeline %v %w, and has no later base", a.id, a.logFault)
	default:
		return fmt.Errorf("timeline %v has no log from a base to entry %d", a.id, a.intactFrom.entry)
	}
}

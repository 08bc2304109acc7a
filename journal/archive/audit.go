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
//
// Nothing refers to the newest segment, so without an audit its deletion would look like an idle
// group. After a failed audit the primary repairs the timeline, and deletes nothing until one
// passes.
type audit struct {
	store  Store
	buffer *buffer
	id     timelineID
	head   position // the last entry that the primary had uploaded when the audit began
	// auditedUntil is the time of the previous audit's head, in Unix microseconds. Only the later
	// segments still need to be checked for another writer.
	auditedUntil int64
	fingerprint  string    // of the primary's recipients
	promoted     uint64    // the epoch of the latest promotion in its state, or 0
	epoch        uint64    // the primary's
	primarySince time.Time // when it took over

	findings
}

// findings is the result of an audit.
type findings struct {
	bases []base
	meta  []string

	// intactFrom is the earliest entry from which the log is known to lead to the head.
	intactFrom  position
	reachesBase bool  // a usable base is at or after intactFrom
	logFault    error // why the log before intactFrom is unusable, or nil if no fault was found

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

		// A former primary may have created the timeline before this primary took over, and its
		// upload arrived late. That needs a repair too, but is no evidence of another writer.
		isFormerPrimary := id.epoch < a.epoch && !id.created.After(a.primarySince)
		a.noteConflict(isFormerPrimary, fmt.Sprintf("superseded timeline %v with %v", a.id, id))
	}
	return nil
}

// noteConflict records in a.conflict that readers would prefer someone else's objects.
// isFormerPrimary means that a former primary has uploaded them late; otherwise another writer has.
// what describes the upload for the error message, as in "extended timeline T to entry 7".
func (a *audit) noteConflict(isFormerPrimary bool, what string) {
	switch {
	case errors.Is(a.conflict, errOtherWriter):
		// Keep the earlier evidence of another writer, because only an operator can stop one.
	case isFormerPrimary:
		a.conflict = fmt.Errorf("a late upload of a former primary has %s", what)
	default:
		a.conflict = fmt.Errorf("%w has %s", errOtherWriter, what)
	}
}

// checkLog checks that an intact log leads from a base to the head. It walks the chain backwards,
// as a reader does, until it finds a base (see isUsable) or a fault. It also checks the segments
// since the previous audit for another writer.
//
// checkLog stores the results in a.findings, and fails only if a listing fails. To bound its
// memory, it lists the segments of one hour at a time.
func (a *audit) checkLog(ctx context.Context, dir timelineDir) error {
	hours, err := dir.hours(ctx)
	if err != nil {
		return err
	}

	// earliest is the oldest segment of the chain so far. Begin with an imaginary empty segment at
	// the head, so that the chain leads to the primary's entry even if the store has newer ones.
	earliest := segment{after: a.head, last: a.head}

	// Look for a base at the head itself. Such a base needs no log, so a missing earlier segment
	// must not fail the audit.
	a.markIntact(earliest)

	for _, hour := range slices.Backward(hours) {
		// Even after the walk has found a base or a fault, list every hour back to the previous
		// audit, because another writer may have added a segment in any of them.
		wasAudited := hour < hourOf(a.auditedUntil)
		if a.hasVerdict() && wasAudited {
			break
		}

		all, err := dir.segmentsOf(ctx, hour)
		if err != nil {
			return err
		}

		// chain works backwards from the last segment of its list. With earliest at the end, it
		// picks the segments of this hour that lead to the chain so far.
		linked := chain(append(all, earliest))
		added := linked[:len(linked)-1] // without earliest
		for _, s := range slices.Backward(added) {
			a.follow(s) // does nothing once the walk has found a base or a fault
		}
		a.checkBranches(all, linked)
		earliest = linked[0]
	}
	return nil
}

// hasVerdict reports whether the walk along the chain has ended, at a usable base or at a fault.
func (a *audit) hasVerdict() bool { return a.reachesBase || a.logFault != nil }

// follow takes one step backwards along the chain, to s. If s ends where the intact log begins, and
// the current recipients can read s, follow adds s to the intact log. Otherwise it sets logFault.
// It does nothing if the walk has already found a base or a fault.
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

// markIntact records that the log leads from the start of s to the head. It sets reachesBase if a
// usable base (see isUsable) lies within s or at one of its ends. The caller must have checked that
// the log leads from the end of s to the head.
func (a *audit) markIntact(s segment) {
	a.intactFrom = s.after
	a.reachesBase = slices.ContainsFunc(a.bases, func(b base) bool { return s.mayHave(b.at) && a.isUsable(b) })
}

// isUsable reports whether b is encrypted to the current recipients, and no later promotion has
// replaced its state.
//
// Each field promoted is the epoch of the latest promotion in a state: that of b, or the
// primary's. A lower epoch in b thus means that a promotion has followed b.
func (a *audit) isUsable(b base) bool {
	return fingerprintOf(b.name) == a.fingerprint && b.promoted >= a.promoted
}

// checkBranches looks for segments that someone else has added since the previous audit, and
// records them in a.conflict. all has the segments of one hour, oldest first, and linked has those
// of them that are in the chain.
//
// A segment outside the chain is not suspect in itself. It can be a repeated upload, a backup's
// flush, or one that the primary has added during the audit. It is someone else's only if the
// primary's log does not have its last entry.
func (a *audit) checkBranches(all, linked []segment) {
	isLinked := setOf(linked)
	for _, s := range slices.Backward(all) {
		// Stop at the segments that the previous audit has checked. Also stop once another writer
		// is found, because no further finding would change a.conflict.
		wasAudited := s.last.time < a.auditedUntil
		hasFoundWriter := errors.Is(a.conflict, errOtherWriter)
		if wasAudited || hasFoundWriter {
			return
		}
		if isLinked[s] || !a.isForeign(s.last) {
			continue
		}

		// If the last entry of s predates this primary's takeover, s is a former primary's late
		// upload of entries that a rollback has discarded. Readers follow the newest entry, so such
		// a segment is harmless unless it is newer than the head.
		isFormerPrimary := s.last.time <= a.primarySince.UnixMicro()
		isNewest := s.last.compare(a.head) > 0
		if !isFormerPrimary || isNewest {
			a.noteConflict(isFormerPrimary, fmt.Sprintf("extended timeline %v to entry %d", a.id, s.last.entry))
		}
	}
}

// isForeign reports whether the primary's log certainly does not have the entry at p.
func (a *audit) isForeign(p position) bool {
	if own, ok := a.buffer.position(p.entry); ok {
		return own != p
	}

	// The buffer lacks the entry, perhaps because it has dropped it. The entry is still certainly
	// foreign in two cases. It has a later time than the head but no later number, although the
	// times of one log never decrease. Or its number is beyond the end of the primary's log.
	isOutOfOrder := p.entry <= a.head.entry && p.time > a.head.time
	isBeyondLog := p.entry > a.buffer.logState().last
	return isOutOfOrder || isBeyondLog
}

// fault returns why the latest point does not restore the primary's state, or nil if it does. Call
// it after run has succeeded.
//
// A restore needs a usable base and an intact log from that base to the head. If the audit's walk
// backwards from the head has reached no such base, the error names what is missing.
func (a *audit) fault() error {
	switch {
	case a.conflict != nil: // a restore would read someone else's objects, even if ours are intact
		return a.conflict
	case a.reachesBase:
		return nil
	case len(a.bases) == 0:
		return fmt.Errorf("timeline %v has no base", a.id)
	case !slices.ContainsFunc(a.bases, a.isUsable): // for other recipients, or before a promotion
		return fmt.Errorf("timeline %v has no base for the current recipients and state", a.id)
	case a.logFault != nil: // the walk has stopped at a missing or unreadable segment
		return fmt.Errorf("timeline %v %w, and has no later base", a.id, a.logFault)
	default: // the walk has run out of segments at intactFrom
		return fmt.Errorf("timeline %v has no log from a base to entry %d", a.id, a.intactFrom.entry)
	}
}

package archive

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

// An audit checks that a restore of the latest point would yield the state of a primary, with only
// the keys of its recipients. It reads names and no content, so it needs no key and no permission
// to download. It shares only the buffer with the uploader, and runs in its own goroutine.
type audit struct {
	store  Store
	buffer *buffer
	id     timelineID
	head   position // the last entry that the primary had uploaded when the audit began
	// since is the time of the previous audit's head. Later segments may be those of another
	// writer.
	since       int64
	fingerprint string // of the primary's recipients
	promoted    uint64 // pb.Discarded.PromotedEpoch of its checkpoint
	epoch       uint64
	tookOver    time.Time

	findings
}

// findings is the result of an audit.
type findings struct {
	bases []base
	meta  []string

	// intactFrom is the earliest entry from which the log is known to lead to the head.
	intactFrom position
	hasBase    bool  // a base is at or after intactFrom
	logFault   error // why the log before intactFrom is unusable, or nil if it was not followed

	// takeover is not nil if readers would prefer objects that do not lead to the primary's state.
	// It wraps errOtherWriter, unless they are a predecessor's late upload.
	takeover error
}

var errOtherWriter = errors.New("another writer")

// run lists the store and fills in a.findings. It fails only if a listing fails; audit.fault
// returns what is wrong with the archive.
func (a *audit) run(ctx context.Context) (err error) {
	if err := a.checkSuccessors(ctx); err != nil {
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

// checkSuccessors looks for a timeline that supersedes the primary's.
func (a *audit) checkSuccessors(ctx context.Context) error {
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

		// A former primary may have begun the upload before this primary took over.
		isLate := id.epoch < a.epoch && !id.created.After(a.tookOver)
		a.noteTakeover(isLate, fmt.Sprintf("superseded timeline %v with %v", a.id, id))
	}
	return nil
}

// noteTakeover records in a.takeover that readers would prefer someone else's objects. isLate means
// that a former primary has uploaded them, and what completes the sentence "It has ...".
func (a *audit) noteTakeover(isLate bool, what string) {
	switch {
	case errors.Is(a.takeover, errOtherWriter): // keep the finding that needs an operator
	case isLate:
		a.takeover = fmt.Errorf("a late upload of a former primary has %s", what)
	default:
		a.takeover = fmt.Errorf("%w has %s", errOtherWriter, what)
	}
}

// checkLog follows the chain backwards from the head, as a reader does, until it reaches a base. It
// holds the names of only one hour at a time.
func (a *audit) checkLog(ctx context.Context, dir timelineDir) error {
	hours, err := dir.hours(ctx)
	if err != nil {
		return err
	}

	// next is the earliest segment of the chain so far. It starts as an empty segment at the head,
	// so that the chain leads to the primary's entry even if the store has newer ones.
	next := segment{after: a.head, last: a.head}
	a.reach(next)

	for _, hour := range slices.Backward(hours) {
		// The verdict on the log does not end the audit, because another writer may have added a
		// segment in any hour since the previous audit.
		wasAudited := hour < hourOf(a.since)
		if a.hasVerdict() && wasAudited {
			break
		}

		all, err := dir.segmentsOf(ctx, hour)
		if err != nil {
			return err
		}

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

// follow checks the segment that precedes intactFrom in the chain.
func (a *audit) follow(s segment) {
	isEmpty := s.after == s.last // no restore reads it
	switch {
	case a.hasVerdict(): // no earlier segment can change it
	case s.last != a.intactFrom:
		a.logFault = fmt.Errorf("lacks entries %d to %d", s.last.entry+1, a.intactFrom.entry)
	case !isEmpty && fingerprintOf(s.name) != a.fingerprint:
		a.logFault = fmt.Errorf("has entry %d only for other recipients", s.last.entry)
	default:
		a.reach(s)
	}
}

// reach adds s to the intact part of the log, and checks whether a usable base lies within s.
func (a *audit) reach(s segment) {
	a.intactFrom = s.after
	a.hasBase = slices.ContainsFunc(a.bases, func(b base) bool { return s.mayHave(b.at) && a.isUsable(b) })
}

// isUsable reports whether the primary's keys decrypt b, and no later promotion has replaced its
// state.
func (a *audit) isUsable(b base) bool {
	return fingerprintOf(b.name) == a.fingerprint && b.promoted >= a.promoted
}

// checkBranches examines the recent segments that are not in the chain. Most are harmless: repeated
// uploads, the flushes of backups, and those that the primary has added during the audit.
func (a *audit) checkBranches(all, linked []segment) {
	isLinked := setOf(linked)
	for _, s := range slices.Backward(all) {
		wasAudited := s.last.time < a.since // and so were the remaining segments, which are older
		if wasAudited || errors.Is(a.takeover, errOtherWriter) {
			return
		}
		if isLinked[s] || !a.isForeign(s.last) {
			continue
		}

		// A former primary can deliver entries that a rollback has discarded. Readers ignore such a
		// late upload once the timeline has a newer entry.
		isLate := s.last.time <= a.tookOver.UnixMicro()
		isNewest := s.last.compare(a.head) > 0
		if !isLate || isNewest {
			a.noteTakeover(isLate, fmt.Sprintf("extended timeline %v to entry %d", a.id, s.last.entry))
		}
	}
}

// isForeign reports whether the primary's log certainly does not have the entry at p.
func (a *audit) isForeign(p position) bool {
	if own, ok := a.buffer.position(p.entry); ok {
		return own != p
	}

	// The buffer may have dropped the entry, but the times of one log never decrease.
	isOutOfOrder := p.entry <= a.head.entry && p.time > a.head.time
	isBeyondLog := p.entry > a.buffer.logState().last
	return isOutOfOrder || isBeyondLog
}

// fault returns why the latest point does not restore the primary's state, or nil if it does.
func (a *audit) fault() error {
	switch {
	case a.takeover != nil:
		return a.takeover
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

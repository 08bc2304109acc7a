package archive

import (
	"context"
	"fmt"
	"io"
	"math"
	"slices"
	"time"
)

// The retention counts back from the newest entry, so nothing expires while a group is idle. It
// checks the base that it keeps, and deletes bases before segments, so an interruption leaves no
// base without its log.
//
// It never touches another timeline, which may belong to an idle group, or be needed to undo a
// restore. Nor does it delete the objects of releases and skips.

// expiry lists what the retention deletes.
type expiry struct {
	oldest base     // the earliest uploaded base that stays
	bases  []base   // the bases uploaded before it, which expire
	cutoff position // the segments that end at or before it expire
}

// expire returns the objects that are not needed to restore any point at or after horizon, a time
// in Unix microseconds. It deletes nothing. all has the bases in the order of their upload, and
// start is where the timeline's log begins.
//
// expire keeps the last base that was uploaded at or before horizon and still has its log, and all
// bases uploaded later. If there is no such base, nothing expires and ok is false.
//
// The time of the upload counts, not the base's position. After an upgrade, the new release may
// upload a checkpoint at entry 100 although the old release accepted the entries up to 120.
// Restoring entries 101 to 120 may then still need the old release's base.
func expire(all []base, start position, horizon int64) (e expiry, ok bool) {
	for _, b := range basesWithLog(all, start) {
		if b.uploaded <= horizon {
			e.oldest = b
			ok = true
		}
	}
	if !ok {
		return expiry{}, false
	}

	i := slices.Index(all, e.oldest)
	e.bases = slices.Clone(all[:i])

	// Keep the log of every remaining base. A base that was uploaded later can be at an earlier
	// entry, because a new primary uploads its own checkpoint, which may be older than its
	// predecessor's.
	e.cutoff = e.oldest.at
	for _, b := range basesWithLog(all[i:], start) {
		if b.at.entry < e.cutoff.entry {
			e.cutoff = b.at
		}
	}
	return e, true
}

// neededAfter returns the entry of the earliest base, or math.MaxUint64 if there is no base. A
// restore needs only the log after that entry. Earlier segments may have expired, so their absence
// is no fault.
func neededAfter(bases []base) uint64 {
	entry := uint64(math.MaxUint64)
	for _, b := range bases {
		entry = min(entry, b.at.entry)
	}
	return entry
}

// startRetention starts a job that deletes the timeline's expired objects, if there are any.
func (u *uploader) startRetention(ctx context.Context) {
	t := u.timeline
	period := u.journal.config.retention
	if period == 0 { // keep everything
		return
	}

	// Keep every point from horizon on. Count the period back from the head's time or from this
	// machine's clock, whichever is earlier. A clock that has jumped ahead then deletes nothing
	// early.
	horizon := min(t.head.last.time, time.Now().UnixMicro()) - period.Microseconds()
	e, ok := expire(t.bases, t.start, horizon) // only selects the objects
	isAlreadyDeleted := len(e.bases) == 0 && e.cutoff.entry <= t.prunedTo
	if !ok || isAlreadyDeleted {
		u.retentionJob.err = nil // no retry is pending, so the status must not show an old error
		return
	}

	dir := t.dir
	prune := func(ctx context.Context) error {
		if err := dir.prune(ctx, e); err != nil {
			return fmt.Errorf("archive: delete expired objects: %w", err)
		}
		return nil
	}

	// Advance the log's start before the job runs, so that startBase uploads no checkpoint whose
	// log is being deleted.
	t.start = e.cutoff

	// The callback runs in the uploader's goroutine, and only if prune has succeeded.
	u.retentionJob.start(ctx, t, prune, func(t *openTimeline) {
		t.bases = slices.DeleteFunc(t.bases, func(b base) bool { return slices.Contains(e.bases, b) })
		t.start = e.cutoff // again, because the uploader may have reopened the timeline
		t.prunedTo = e.cutoff.entry
	})
}

// prune deletes the expired objects e: the bases first, and then the segments from the oldest on.
// If it is interrupted, every remaining base therefore still has its log. It deletes nothing if
// bases have expired and the oldest remaining one is damaged.
func (d timelineDir) prune(ctx context.Context, e expiry) error {
	// The oldest remaining base replaces the expired ones, so it must be intact before they go.
	if len(e.bases) > 0 {
		if err := d.checkFooter(ctx, e.oldest.name); err != nil {
			return fmt.Errorf("check their replacement %s: %w", e.oldest.name, err)
		}
	}
	for _, b := range e.bases {
		if err := d.store.Delete(ctx, b.name); err != nil {
			return err
		}
	}

	hours, err := d.hours(ctx)
	if err != nil {
		return err
	}
	for _, hour := range hours {
		segments, err := d.segmentsOf(ctx, hour)
		if err != nil {
			return err
		}
		for _, s := range segments {
			if s.last.compare(e.cutoff) > 0 { // a remaining base needs s and all later segments
				return nil
			}
			if err := d.store.Delete(ctx, s.name); err != nil {
				return err
			}
		}
	}
	return nil
}

// checkFooter downloads an object and checks its length and checksum, which needs no key.
func (d timelineDir) checkFooter(ctx context.Context, name string) error {
	r, err := d.store.Get(ctx, name)
	if err != nil {
		return err
	}
	defer r.Close()

	// At the end of the object, the reader returns ErrDamaged unless the footer matches.
	_, err = io.Copy(io.Discard, newCheckedReader(r))
	return err
}

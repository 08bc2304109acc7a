package archive

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"
)

// maxMisses is how often a replica tries to continue a timeline. Meanwhile another replica may
// upload the entries that this one lacks.
const maxMisses = 10

var errNoLease = fmt.Errorf("archive: %w; waiting for a primary with a lease", errDiscontinuous)

// openTimeline is an uploader's knowledge of the timeline that it extends.
type openTimeline struct {
	id  timelineID
	dir timelineDir
	extent
	bases []base
	meta  []string
	skips []string // the IDs that meta had at first, so that a deleted one can be uploaded again

	opened      time.Time
	loggedBytes int64  // of the requests that this uploader has added since its last base
	prunedTo    uint64 // the cutoff of its last retention job

	auditAt     time.Time // when the next audit is due
	auditedTo   position  // the head at the last audit
	fault       error     // what that audit has found, or nil
	intactFrom  uint64    // an audit has found that the log from an earlier base is unusable
	needsBase   bool      // a base is due, however recent the last one is
	isAbandoned bool      // a new timeline is due
}

// closeTimeline forgets the timeline, so that the next upload lists the store again.
func (u *uploader) closeTimeline() {
	u.timeline = nil
	u.unsent = nil
}

// mustLeaveTimeline reports whether to start a new timeline now, although the log continues the
// current one. Until the replica may do that, it keeps extending the current one.
func (u *uploader) mustLeaveTimeline() bool {
	return u.timeline != nil && u.timeline.isAbandoned && u.role.Ready
}

// openTimeline finds the latest timeline of the group's ID, or starts a new one. Its error wraps
// errDiscontinuous if it can do neither yet.
func (u *uploader) openTimeline(ctx context.Context) error {
	began := time.Now()
	latest, err := u.findLatestTimeline(ctx)
	if err != nil {
		return err
	}
	isStoreSlow := time.Since(began) > u.journal.config.interval/2

	// Replace a timeline that an audit has abandoned, unless the latest timeline is already this
	// uploader's replacement, whose upload has succeeded despite an error.
	isOwnStart := latest != nil && latest.id.String() == u.starting.timeline
	if u.mustLeaveTimeline() && !isOwnStart {
		return u.startTimeline(ctx, cmp.Or(latest, u.timeline))
	}

	if latest != nil && hasOnlyStart(latest.bases, latest.extent) {
		if err := u.confirm(ctx, latest); err != nil {
			return err
		}
	}
	if latest != nil && u.buffer.continues(latest.head.last) {
		return u.continueTimeline(ctx, latest)
	}

	// The group has no timeline, or this log does not continue it. Only a primary with a lease may
	// start one. Without a lease it may have a successor, whose entries it cannot know.
	u.misses++
	if !u.role.Primary || !u.role.Ready {
		return errNoLease
	}
	if latest != nil && u.misses < maxMisses {
		return fmt.Errorf("archive: %w at entry %d; waiting for another replica to close the gap",
			errDiscontinuous, latest.head.last.entry)
	}

	// A slow store may still be receiving a predecessor's start, or have received it since.
	if isStoreSlow && u.misses < maxMisses {
		return fmt.Errorf("archive: %w; the store is slow, so a timeline may still appear", errDiscontinuous)
	}
	return u.startTimeline(ctx, latest)
}

// confirm returns nil if the uploader may extend t, which has only its start.
//
// That start may have arrived after a successor has listed the store. The successor then starts its
// own timeline, and entries in both would look like two histories. A primary that has a lease after
// it has seen the start knows that every successor will see it too. It tells the backups so by
// uploading its release, even if it needs their flush before it can continue t.
func (u *uploader) confirm(ctx context.Context, t *openTimeline) (err error) {
	if t.meta, err = t.dir.meta(ctx); err != nil {
		return err
	}
	if slices.ContainsFunc(t.meta, isRelease) {
		return nil
	}

	if !u.hasLease() {
		return errNoLease
	}
	return u.putRelease(ctx, t)
}

// findLatestTimeline returns the newest timeline of the group's ID that has any objects, or nil.
func (u *uploader) findLatestTimeline(ctx context.Context) (*openTimeline, error) {
	ids, err := timelinesOf(ctx, u.journal.store, u.buffer.owner)
	if err != nil {
		return nil, err
	}

	var latest *openTimeline
	for _, id := range slices.Backward(ids) {
		t := u.newTimeline(id)
		bases, e, hasObjects, err := t.dir.contents(ctx)
		if err != nil {
			return nil, err
		}
		if hasObjects {
			t.bases = bases
			t.extent = e
			latest = t
			break
		}
	}
	return latest, nil
}

func (u *uploader) newTimeline(id timelineID) *openTimeline {
	dir := newTimelineDir(u.journal.store, u.buffer.owner.Service, id.String())
	return &openTimeline{id: id, dir: dir, opened: time.Now(), needsBase: true}
}

// continueTimeline makes an existing timeline the one that the uploader extends.
func (u *uploader) continueTimeline(ctx context.Context, t *openTimeline) (err error) {
	if t.meta, err = t.dir.meta(ctx); err != nil {
		return err
	}
	for _, name := range t.meta {
		if id, _, ok := parseSkip(name); ok {
			t.skips = append(t.skips, id)
		}
	}

	// After an upgrade a base is due. The new release has executed everything after its own
	// checkpoint, so with that base it restores the later points without the old release.
	if usable := usableBases(t.bases, t.start); len(usable) > 0 {
		t.needsBase = usable[len(usable)-1].build != u.source.Build
	}
	u.setTimeline(t)
	return nil
}

// setTimeline makes t the timeline that the uploader extends. It reports a gap if this uploader has
// started t after an earlier timeline.
func (u *uploader) setTimeline(t *openTimeline) {
	// The first audit is due at once, unless it would only find that the first base is still due.
	if len(t.bases) == 0 {
		t.auditAt = time.Now().Add(u.journal.config.auditInterval)
	}
	t.auditedTo = t.head.last

	u.timeline = t
	u.unsent = nil
	u.misses = 0
	u.buffer.setUploaded(t.head.last.entry)

	// The upload that started t may have succeeded despite an error, so startTimeline cannot report
	// the gap itself.
	if t.id.String() == u.starting.timeline {
		u.gaps++
		u.lastGap = u.starting.gap
		u.source.Log.Error("the archive has a gap; started a new timeline", "gap", u.lastGap,
			"remedy", "the points in between cannot be restored; unless the group was rolled back "+
				"or an audit has failed, repair the store or raise archive.WithBuffer")
	}
	u.starting = timelineStart{}
}

// timelineStart is an attempt to start a timeline after a gap.
type timelineStart struct{ timeline, gap string }

// startTimeline starts a timeline by uploading an empty segment, so that the entries need not wait
// for the first base. previous is nil for the first timeline of the group's ID.
func (u *uploader) startTimeline(ctx context.Context, previous *openTimeline) error {
	// The role was read before the listing, which can outlast the lease.
	if !u.hasLease() {
		return errNoLease
	}

	// Start at the journal's checkpoint, which becomes the first base. A joiner's checkpoint can
	// hold unstable entries, but they are stable once that replica serves as the primary.
	state := u.buffer.logState()
	start := state.checkpoint.at
	if !u.buffer.continues(start) {
		// The buffer no longer reaches back to the checkpoint, so start at the stable point. The
		// next checkpoint will be the first base. Waiting for that checkpoint could take forever,
		// because the buffer may overflow again while the checkpoint is being written.
		var ok bool
		if start, ok = u.buffer.position(state.stable); !ok {
			return fmt.Errorf("archive: the buffer lacks the stable entry %d; raise archive.WithBuffer", state.stable)
		}
	}

	id := timelineID{created: time.Now(), group: u.buffer.owner.Group, number: 1, epoch: u.role.Epoch}
	if previous != nil {
		id.number = previous.id.number + 1
		u.starting = timelineStart{timeline: id.String(),
			gap: fmt.Sprintf("timeline %v ends at entry %d, and %v starts after entry %d",
				previous.id, previous.head.last.entry, id, start.entry)}
	}

	t := u.newTimeline(id)
	t.start = start
	if err := u.putSegment(ctx, t, &sealedSegment{segment: segment{after: start, last: start}}); err != nil {
		return err
	}

	// If the upload has outlasted the lease, a successor may have missed it; see confirm.
	if !u.hasLease() {
		return errNoLease
	}

	u.source.Log.Info("started a timeline in the archive", "timeline", id.String(), "order_num", start.entry)
	u.setTimeline(t)
	return nil
}

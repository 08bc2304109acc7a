package archive

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"
)

// maxMisses is how many times a replica lists the store in search of a timeline that its log
// continues. Meanwhile another replica may upload the entries that this one lacks.
const maxMisses = 10

var errNotVerified = fmt.Errorf("archive: %w; waiting for a primary that reaches its backups or etcd",
	errDiscontinuous)

// openTimeline is an uploader's knowledge of the timeline that it extends.
type openTimeline struct {
	id  timelineID
	dir timelineDir
	extent
	bases []base
	meta  []string // the names of the releases and the skips
	skips []string // the IDs of the skips at the opening, so that a deleted one is uploaded again

	opened      time.Time
	loggedBytes int64  // of the requests that this uploader has added since its last base
	prunedTo    uint64 // the retention has deleted the segments that end by this entry

	auditAt     time.Time // when the next audit is due
	auditedTo   position  // the head at the last audit
	fault       error     // what that audit has found, or nil
	intactFrom  uint64    // an audit has found that the log before this entry is unusable
	needsBase   bool      // a base is due, however recent the last one is
	isAbandoned bool      // an audit has found someone else's objects, so a new timeline is due
}

// closeTimeline forgets the timeline, so that the next upload lists the store again.
func (u *uploader) closeTimeline() {
	u.timeline = nil
	u.unsent = nil
}

// mustLeaveTimeline reports whether the uploader must start a new timeline now. That is the repair
// after an audit has found that readers would prefer someone else's objects. Only a primary with a
// lease (role.Ready) may start a timeline, so one without a lease keeps extending the current one.
func (u *uploader) mustLeaveTimeline() bool {
	return u.timeline != nil && u.timeline.isAbandoned && u.role.Ready
}

// openTimeline sets u.timeline to the group's latest timeline if the replica's log continues it.
// It starts a new timeline if the log does not, or if an audit has found another writer's objects.
// If it must first wait for a lease, a backup or a slow store, its error wraps errDiscontinuous,
// and the caller tries again later.
func (u *uploader) openTimeline(ctx context.Context) error {
	began := time.Now()
	latest, err := u.findLatestTimeline(ctx)
	if err != nil {
		return err
	}
	isStoreSlow := time.Since(began) > u.journal.config.interval/2

	// If an audit has found someone else's objects, start a new timeline. An earlier attempt may
	// have reached the store although it returned an error. The code below then continues that
	// timeline, or each retry would create another one.
	isOwnAttempt := latest != nil && latest.id.String() == u.starting.timeline
	if u.mustLeaveTimeline() && !isOwnAttempt {
		return u.startTimeline(ctx, cmp.Or(latest, u.timeline)) // no latest if all objects are gone
	}

	// A timeline that has only its first, empty segment may be the late upload of a deposed
	// primary. It is not safe to extend until a verified primary has seen it; see confirm.
	if latest != nil && hasOnlyStart(latest.bases, latest.extent) {
		if err := u.confirm(ctx, latest); err != nil {
			return err
		}
	}

	if latest != nil && u.buffer.continues(latest.head.last) {
		return u.continueTimeline(ctx, latest)
	}

	// The group has no timeline, or this log does not continue it. Only a verified primary may
	// start one, because the timeline may merely be ahead of a deposed primary's log. Verification
	// needs a lease, so do not attempt it without one.
	u.misses++
	if !u.role.Primary || !u.role.Ready {
		return errNotVerified
	}

	// A new timeline means a gap, so first give a backup time to flush the missing entries.
	if latest != nil && u.misses < maxMisses {
		return fmt.Errorf("archive: %w at entry %d; waiting for another replica to close the gap",
			errDiscontinuous, latest.head.last.entry)
	}

	// A slow store may not yet list a timeline that a former primary has just started. List again,
	// or this primary would start a second timeline beside that one.
	if isStoreSlow && u.misses < maxMisses {
		return fmt.Errorf("archive: %w; the store is slow, so a timeline may still appear", errDiscontinuous)
	}
	return u.startTimeline(ctx, latest)
}

// confirm returns nil if the uploader may extend t, which has only its first, empty segment. It
// also loads t.meta.
//
// Suppose that primary A is deposed, and its segment arrives after its successor B has listed the
// store. B then starts another timeline, and entries in both would look like two histories.
//
// A primary that is verified after seeing t rules this out, because every later primary
// will see t too. That primary marks t as confirmed by uploading its release's descriptors. It does
// so even if its own log does not continue t, because the backups flush the missing entries only to
// a confirmed timeline.
//
// confirm returns errNotVerified if t is unconfirmed and this replica is not a verified primary.
func (u *uploader) confirm(ctx context.Context, t *openTimeline) (err error) {
	if t.meta, err = t.dir.meta(ctx); err != nil {
		return err
	}
	if slices.ContainsFunc(t.meta, isRelease) { // a primary has confirmed t
		return nil
	}

	if !u.verifyPrimary(ctx) {
		return errNotVerified
	}
	return u.putRelease(ctx, t)
}

// findLatestTimeline returns the newest timeline of the group's ID, with its bases and the extent
// of its log, or nil if there is none. It ignores the empty directories that failed uploads leave.
//
// It does not list the meta objects or set u.timeline; continueTimeline does both.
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

// newTimeline returns the uploader's initial knowledge of a timeline: it has no objects, and so
// needs a base. newTimeline does not access the store.
func (u *uploader) newTimeline(id timelineID) *openTimeline {
	dir := newTimelineDir(u.journal.store, u.buffer.owner.Service, id.String())
	return &openTimeline{id: id, dir: dir, opened: time.Now(), needsBase: true}
}

// continueTimeline makes an existing timeline the one that the uploader extends. It lists the
// timeline's meta objects, and decides whether a new base is due.
func (u *uploader) continueTimeline(ctx context.Context, t *openTimeline) (err error) {
	if t.meta, err = t.dir.meta(ctx); err != nil {
		return err
	}
	for _, name := range t.meta {
		if id, _, ok := parseSkip(name); ok {
			t.skips = append(t.skips, id)
		}
	}

	// After an upgrade, the latest base is from another build, so upload a new one. With its own
	// base, the new release can restore the later points without the old release.
	if bases := basesWithLog(t.bases, t.start); len(bases) > 0 {
		t.needsBase = bases[len(bases)-1].build != u.source.Build
	}
	u.setTimeline(t)
	return nil
}

// setTimeline makes t the timeline that the uploader extends. It reports a gap if this uploader has
// started t after an earlier timeline.
func (u *uploader) setTimeline(t *openTimeline) {
	// The first audit is normally due at once, because auditAt is zero. Postpone that audit if t
	// has no base yet, or it would fail before the first base has had time to arrive.
	if len(t.bases) == 0 {
		t.auditAt = time.Now().Add(u.journal.config.auditInterval)
	}
	t.auditedTo = t.head.last

	u.timeline = t
	u.unsent = nil
	u.misses = 0
	u.buffer.setUploaded(t.head.last.entry)

	// u.starting names t if this uploader has started t after a gap. startTimeline cannot report
	// the gap itself: its upload may return an error and still reach the store. The uploader then
	// finds t in a later listing, and only setTimeline runs.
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
type timelineStart struct {
	timeline string // the name of the new timeline
	gap      string // describes the gap for the log and the status
}

// startTimeline creates a timeline, and makes it the one that the uploader extends. It uploads an
// empty segment, so that the entries need not wait for the first base. previous is the timeline
// that the new one supersedes, or nil. It returns errNotVerified unless the replica is a
// verified primary both before and after the upload.
func (u *uploader) startTimeline(ctx context.Context, previous *openTimeline) error {
	// A successor may have taken over while the caller listed the store. A deposed primary's
	// timeline could supersede that of the new primary.
	if !u.verifyPrimary(ctx) {
		return errNotVerified
	}

	// Start at the journal's checkpoint, which becomes the first base. The archive must have only
	// stable entries. A backup that has just joined can have a checkpoint with unstable ones, but
	// those became stable when this replica took over.
	state := u.buffer.logState()
	start := state.checkpoint.at
	if !u.buffer.continues(start) {
		// The buffer has dropped entries that follow the checkpoint, so start at the stable point.
		// The next checkpoint will be the first base. Do not wait for that checkpoint before
		// starting: the buffer may overflow again while each checkpoint is being written.
		var ok bool
		if start, ok = u.buffer.position(state.stable); !ok {
			return fmt.Errorf("archive: the buffer lacks the stable entry %d; raise archive.WithBuffer", state.stable)
		}
	}

	id := timelineID{created: time.Now(), group: u.buffer.owner.Group, number: 1, epoch: u.role.Epoch}
	if previous != nil {
		id.number = previous.id.number + 1

		// setTimeline reports this gap once the new timeline is known to exist.
		u.starting = timelineStart{timeline: id.String(),
			gap: fmt.Sprintf("timeline %v ends at entry %d, and %v starts after entry %d",
				previous.id, previous.head.last.entry, id, start.entry)}
	}

	t := u.newTimeline(id)
	t.start = start
	if err := u.putSegment(ctx, t, &sealedSegment{segment: segment{after: start, last: start}}); err != nil {
		return err
	}

	// If a successor has taken over during the upload, it may have missed this timeline
	// and started its own. Entries in both would look like two histories.
	if !u.verifyPrimary(ctx) {
		return errNotVerified
	}

	u.source.Log.Info("started a timeline in the archive", "timeline", id.String(), "order_num", start.entry)
	u.setTimeline(t)
	return nil
}

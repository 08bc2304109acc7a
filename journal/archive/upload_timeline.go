package archive

import (
	"context"
	"fmt"
	"slices"
	"time"
)

const (
	// maxMisses is how often a replica tries to continue a timeline. Meanwhile another replica may
	// upload the entries that this one lacks.
	maxMisses = 10
	// listInterval is how often an active primary lists the store. It would otherwise not notice
	// that the bucket was emptied, and would upload segments without a base.
	listInterval = 10 * time.Minute
)

// openTimeline is an uploader's knowledge of the timeline that it extends.
type openTimeline struct {
	id  timelineID
	dir timelineDir
	extent
	bases []base
	meta  []string

	opened, listed time.Time
	loggedBytes    int64  // of the requests that this uploader has added since its last base
	prunedTo       uint64 // the cutoff of its last retention job
}

func (u *uploader) closeTimeline() {
	u.timeline = nil
	u.unsent = nil
}

func (u *uploader) needsListing() bool {
	t := u.timeline
	if t == nil {
		return true
	}
	isActive := u.buffer.logState().stable > t.head.last.entry
	return isActive && time.Since(t.listed) >= listInterval
}

// openTimeline finds the latest timeline of the group's ID, or starts a new one. Its error wraps
// errDiscontinuous if it can do neither yet.
func (u *uploader) openTimeline(ctx context.Context) error {
	owner := u.buffer.owner
	ids, err := list(ctx, u.journal.store, owner.Service+"/", parseTimeline)
	if err != nil {
		return err
	}
	ids = slices.DeleteFunc(ids, func(id timelineID) bool { return id.group != owner.Group })
	slices.SortFunc(ids, timelineID.compare)

	var latest *openTimeline
	for _, id := range slices.Backward(ids) {
		t := u.newTimeline(id)
		e, ok, err := t.dir.extent(ctx)
		if err != nil {
			return err
		}
		if ok { // otherwise a failed upload has left an empty directory
			t.extent = e
			latest = t
			break
		}
	}
	if latest != nil && u.buffer.continues(latest.head.last) {
		return u.continueTimeline(ctx, latest)
	}

	u.misses++
	if latest == nil {
		latest = u.timeline // not nil if its objects have been deleted
	}

	// Without a lease this primary may have a successor, whose entries it cannot know.
	if !u.role.Primary || !u.role.Ready {
		return fmt.Errorf("archive: %w; waiting for a primary with a lease", errDiscontinuous)
	}
	if latest != nil && u.misses < maxMisses {
		return fmt.Errorf("archive: %w at entry %d; waiting for another replica to close the gap",
			errDiscontinuous, latest.head.last.entry)
	}
	return u.startTimeline(ctx, latest)
}

func (u *uploader) newTimeline(id timelineID) *openTimeline {
	dir := newTimelineDir(u.journal.store, u.buffer.owner.Service, id.String())
	return &openTimeline{id: id, dir: dir, opened: time.Now(), listed: time.Now()}
}

func (u *uploader) continueTimeline(ctx context.Context, t *openTimeline) (err error) {
	if t.bases, err = t.dir.bases(ctx); err != nil {
		return err
	}
	if t.meta, err = t.dir.meta(ctx); err != nil {
		return err
	}

	if old := u.timeline; old != nil && old.dir.path == t.dir.path {
		t.opened = old.opened
		t.loggedBytes = old.loggedBytes
		t.prunedTo = old.prunedTo
	}
	u.setTimeline(t)
	return nil
}

func (u *uploader) setTimeline(t *openTimeline) {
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
			"remedy", "the points in between cannot be restored; unless the group was rolled back, "+
				"repair the store or raise archive.WithBuffer")
	}
	u.starting = timelineStart{}
}

// timelineStart is an attempt to start a timeline after a gap.
type timelineStart struct{ timeline, gap string }

// startTimeline uploads an empty segment, so that the entries need not wait for the first base.
// previous is nil for the first timeline of the group's ID.
func (u *uploader) startTimeline(ctx context.Context, previous *openTimeline) error {
	// A joiner's checkpoint can hold unstable entries, but they are stable once it serves.
	state := u.buffer.logState()
	start := state.checkpoint.at
	if !u.buffer.continues(start) {
		// The first base will be the next checkpoint. Waiting for that could take forever, because
		// the buffer may overflow again while it is being written.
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
	u.source.Log.Info("started a timeline in the archive", "timeline", id.String(), "order_num", start.entry)
	u.setTimeline(t)
	return nil
}

package archive

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/internal/checkpoint"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A restore replays the log since a base. The weight of that log is the size of its requests, plus
// entryWeight for each entry. A base is due when the weight reaches both minBaseWeight and
// baseRatio times the size of the checkpoint.
const (
	entryWeight   = 256
	minBaseWeight = 256 << 20
	baseRatio     = 4
)

// fullCheckInterval is how often the upload of a base checks whether the journal's disk is full.
const fullCheckInterval = 100 * time.Millisecond

var (
	errOldCheckpoint = errors.New("archive: the timeline needs a base; waiting for the next checkpoint")
	errDiskFull      = errors.New("the journal's disk is full")
)

// usableBases returns the bases at or after start, where the timeline's log begins. No log leads
// from an earlier base to the head.
func usableBases(all []base, start position) []base {
	return slices.DeleteFunc(slices.Clone(all), func(b base) bool { return b.at.entry < start.entry })
}

// isBaseDue reports whether the primary should upload its checkpoint c.
func (t *openTimeline) isBaseDue(c summary, interval time.Duration) bool {
	// After a failed audit only scheduleRepair decides, because it backs off.
	if t.needsBase || t.fault != nil {
		return t.needsBase
	}
	usable := usableBases(t.bases, t.start)
	if len(usable) == 0 {
		return true
	}

	// A promotion has replaced the group's state since the latest base, and the log does not lead
	// to the promoted state.
	latest := usable[len(usable)-1]
	if latest.promoted < c.promoted {
		return true
	}
	if c.at.entry <= latest.at.entry { // c would not shorten any restore
		return false
	}

	weight := t.loggedBytes + int64(c.at.entry-latest.at.entry)*entryWeight
	isOld := t.head.last.time-latest.uploaded >= interval.Microseconds()
	isLogHeavy := weight >= max(minBaseWeight, baseRatio*c.size)
	return isOld || isLogHeavy
}

// earliestBase returns the earliest entry at which a new base would lead to the head.
func (t *openTimeline) earliestBase() uint64 { return max(t.start.entry, t.intactFrom) }

// startBase starts to upload the journal's checkpoint, if that is due.
func (u *uploader) startBase(ctx context.Context) {
	t := u.timeline
	state := u.buffer.logState()
	c := state.checkpoint
	switch {
	case c.err != nil:
		u.baseJob.err = fmt.Errorf("archive: read the checkpoint: %w", c.err)
		return
	case !t.isBaseDue(c, u.journal.config.baseInterval):
		u.baseJob.err = nil
		return
	case c.at.entry < t.earliestBase():
		// No log leads from c to the head, so the base must be a newer checkpoint. Request one, or
		// an idle group would stay without a restorable point for a long time.
		u.source.RequestCheckpoint()
		u.baseJob.err = errOldCheckpoint
		return
	case c.at.entry > t.head.last.entry:
		// Wait until the segments reach c. Only the uploaded entries are known to be stable.
		return
	}

	b := base{number: 1, at: c.at, uploaded: t.head.last.time, build: u.source.Build, promoted: c.promoted}
	if n := len(t.bases); n > 0 {
		b.number = t.bases[n-1].number + 1
	}
	b.name = unique(t.dir.path+b.stem(), u.journal.config.fingerprint)

	// A replica is promoted because it may not have reproduced the log. So its release cannot vouch
	// for the entries between an earlier checkpoint and the promotion.
	executed := state.stable
	if c.promoted < u.role.Promoted {
		executed = c.at.entry
	}

	owner := u.buffer.owner
	header := &pb.SnapshotHeader{Group: owner.Service, GroupId: owner.Group, Replica: owner.Replica,
		Secret: owner.Secret, Versions: new(u.source.Versions), Protocol: c.protocol}
	m := &pb.ArchiveObject{Name: b.name, Kind: &pb.ArchiveObject_Base{
		Base: &pb.ArchiveBase{Snapshot: header, Executed: executed, Sharded: c.sharded},
	}}

	upload := func(ctx context.Context) error {
		if err := u.journal.putBase(ctx, c, m); err != nil {
			return fmt.Errorf("archive: upload a base: %w", err)
		}
		return nil
	}
	u.baseJob.start(ctx, t, upload, func(t *openTimeline) {
		t.loggedBytes = 0
		if !slices.Contains(t.bases, b) { // a listing may have found it first
			t.bases = append(t.bases, b)
		}

		if b.at.entry >= t.earliestBase() { // otherwise an audit has failed during the upload
			t.needsBase = false
		}
		if t.fault != nil { // only an audit can show that the repair has worked
			t.auditAt = time.Time{}
		}
	})
}

// putBase streams the checkpoint c to the store.
func (j *Journal) putBase(ctx context.Context, c summary, m *pb.ArchiveObject) error {
	f, err := j.openCheckpoint(c)
	if err != nil {
		return err
	}

	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	go j.cancelOnFullDisk(ctx, cancel, c)

	// The checkpoint may not fit in memory, so a goroutine encodes it while the store reads it.
	r, w := io.Pipe()
	defer r.Close()
	stop := context.AfterFunc(ctx, func() { _ = w.CloseWithError(context.Cause(ctx)) }) // frees f if Put hangs
	defer stop()
	go func() {
		defer f.Close()
		// If the disk has corrupted the checkpoint, the error makes the store discard the object.
		_ = w.CloseWithError(writeObject(w, j.config.recipients, m, func(w io.Writer) error {
			return checkpoint.Copy(w, io.NewSectionReader(f, 0, f.Size()))
		}))
	}()

	// The cause of a cancellation, such as errDiskFull, explains more than the store's error.
	err = j.store.Put(ctx, m.GetName(), r, -1)
	if err != nil && ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}

// cancelOnFullDisk cancels the upload of c if the disk is full and c has been replaced, because the
// open file still occupies the disk. The uploader's goroutine cannot do that: the store that stalls
// the base may block it too.
func (j *Journal) cancelOnFullDisk(ctx context.Context, cancel context.CancelCauseFunc, c summary) {
	ticker := time.NewTicker(fullCheckInterval)
	defer ticker.Stop()

	for {
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}

		isReplaced := j.buffer.Load().logState().checkpoint.at != c.at
		if isReplaced && j.Full() {
			cancel(errDiskFull)
			return
		}
	}
}

// openCheckpoint opens the journal's checkpoint, and fails unless that is still c.
func (j *Journal) openCheckpoint(c summary) (journal.File, error) {
	contents, err := j.Load()
	if err != nil {
		return nil, err
	}
	if contents.Checkpoint == nil {
		return nil, errNoCheckpoint
	}
	f, err := contents.Checkpoint()
	if err != nil {
		return nil, err
	}

	if summarizeFile(f) != c {
		_ = f.Close() // it was only read
		return nil, errors.New("the checkpoint has changed meanwhile")
	}
	return f, nil
}

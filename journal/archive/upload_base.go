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

// basesWithLog returns the bases from which the timeline still has a log: those at or after start,
// where its log begins. No log leads from an earlier base to the head.
func basesWithLog(all []base, start position) []base {
	return slices.DeleteFunc(slices.Clone(all), func(b base) bool { return b.at.entry < start.entry })
}

// isBaseDue reports whether the primary should upload its checkpoint c as a base. interval is the
// age at which the latest base is replaced; see WithBaseInterval.
func (t *openTimeline) isBaseDue(c summary, interval time.Duration) bool {
	// needsBase always makes a base due. After a failed audit (t.fault), only needsBase does. The
	// rules below could otherwise upload a base each time one is deleted, without the pause that
	// scheduleRepair keeps between repairs.
	if t.needsBase || t.fault != nil {
		return t.needsBase
	}

	bases := basesWithLog(t.bases, t.start)
	if len(bases) == 0 {
		return true
	}

	// A promotion has replaced the group's state since the latest base, and the log does not lead
	// to the promoted state.
	latest := bases[len(bases)-1]
	if latest.promoted < c.promoted {
		return true
	}
	if c.at.entry <= latest.at.entry { // c would not shorten any restore
		return false
	}

	// Limit how much log a restore must replay. Upload a base if the latest one is old, or if the
	// log after it is costly to replay. The weight estimates that cost from the log's bytes and
	// entries.
	weight := t.loggedBytes + int64(c.at.entry-latest.at.entry)*entryWeight
	isOld := t.head.last.time-latest.uploaded >= interval.Microseconds()
	isLogHeavy := weight >= max(minBaseWeight, baseRatio*c.size)
	return isOld || isLogHeavy
}

// earliestBase returns the earliest entry at which a new base would be useful. A restore from an
// earlier base could not reach the head: the timeline lacks the entries in between, or an audit has
// found them unusable.
func (t *openTimeline) earliestBase() uint64 { return max(t.start.entry, t.intactFrom) }

// startBase starts a job that uploads the journal's checkpoint as a base, if one is due. If the
// checkpoint is unreadable or too old, it sets baseJob.err instead, for the status to show. It also
// asks the replica to replace a checkpoint that is too old.
func (u *uploader) startBase(ctx context.Context) {
	t := u.timeline
	state := u.buffer.logState()
	c := state.checkpoint

	// A base from before a promotion would not repair a failed audit, and the next repair would
	// have to wait for its backoff.
	isUselessRepair := t.fault != nil && c.promoted < u.role.Promoted

	switch {
	case c.err != nil:
		u.baseJob.err = fmt.Errorf("archive: read the checkpoint: %w", c.err)
		return
	case !t.isBaseDue(c, u.journal.config.baseInterval):
		u.baseJob.err = nil // no retry is pending, so the status must not show an old error
		return
	case c.at.entry < t.earliestBase() || isUselessRepair:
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

	// The base records the last entry that this release has executed. This release can restore the
	// entries up to that one, even those that an older release has accepted.
	//
	// If the replica was promoted after c, claim no entry after c. A promoted replica has diverged,
	// so this release may not reproduce those entries.
	executed := state.stable
	if wasPromotedLater := c.promoted < u.role.Promoted; wasPromotedLater {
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

	// The callback runs in the uploader's goroutine, and only if the upload has succeeded.
	u.baseJob.start(ctx, t, upload, func(t *openTimeline) {
		t.loggedBytes = 0
		if !slices.Contains(t.bases, b) { // a listing may have found it first
			t.bases = append(t.bases, b)
		}

		// An audit during the upload may have found that no log leads from b to the head. Then
		// another base is still needed.
		if b.at.entry >= t.earliestBase() {
			t.needsBase = false
		}

		// Make an audit due at once, because only an audit can show that the repair has worked.
		if t.fault != nil {
			t.auditAt = time.Time{}
		}
	})
}

// putBase uploads a base that consists of the description m and the checkpoint c. It fails if the
// journal has already replaced c, if c is corrupt, or if the store fails. It also gives up with
// errDiskFull if the journal's disk needs the space of c; see cancelOnFullDisk.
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

	// Close the pipe when ctx ends. If the store's Put ignores the cancellation and stops reading,
	// the goroutine below would otherwise block on the pipe, and keep f open.
	stop := context.AfterFunc(ctx, func() { _ = w.CloseWithError(context.Cause(ctx)) })
	defer stop()

	go func() {
		defer f.Close()

		// Copy verifies the checkpoint's checksum. If the disk has corrupted the checkpoint, the
		// error makes the store discard the object. A nil error closes the pipe with io.EOF.
		_ = w.CloseWithError(writeObject(w, j.config.recipients, m, func(w io.Writer) error {
			return checkpoint.Copy(w, io.NewSectionReader(f, 0, f.Size()))
		}))
	}()

	const unknownSize = -1
	err = j.store.Put(ctx, m.GetName(), r, unknownSize)

	// The cause of a cancellation, such as errDiskFull, explains more than the store's error.
	if err != nil && ctx.Err() != nil {
		return context.Cause(ctx)
	}
	return err
}

// cancelOnFullDisk cancels the upload of the checkpoint c if the disk is full and a newer
// checkpoint has replaced c. The upload has the file of c open, which keeps the disk from freeing
// that space. cancelOnFullDisk polls until then, or until ctx ends.
//
// The uploader's goroutine cannot do this check, because a stalled store may block it too.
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

// openCheckpoint opens the journal's checkpoint. It fails if a newer checkpoint has replaced c,
// because the name and the description of the base were derived from c.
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

package archive

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/inspect"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// logInterval is the minimum time between two warnings about failed uploads.
const logInterval = time.Minute

// uploader copies one replica's buffer to the store. One goroutine uploads the segments and owns
// the fields; it starts a job for each base, each audit and the retention.
//
// The primary uploads once per interval. A backup flushes once per epoch, and when it stops,
// because a new primary that has just joined lacks the last entries of its predecessor.
type uploader struct {
	journal   *Journal
	source    journal.ArchiveSource
	stopped   chan struct{}          // closed when run returns
	published atomic.Pointer[report] // nil unless run has completed a step

	buffer    *buffer
	role      journal.ArchiveRole
	roleSince time.Time
	// hasJoined means that the replica has been ready with this buffer. Until then its log may have
	// stable entries that the group has discarded in a forced recovery.
	hasJoined bool
	flushTo   uint64 // a backup uploads until the timeline has this entry; 0 once it has

	timeline *openTimeline  // nil until the store has been listed in this epoch
	unsent   *sealedSegment // its next segment, kept so that a retry decodes nothing
	misses   int            // consecutive listings whose timeline this log did not continue
	starting timelineStart

	baseJob, auditJob, retentionJob job
	audits                          auditState

	err      error // of the last step
	loggedAt time.Time
	gaps     uint64
	lastGap  string
}

// sealedSegment is a segment that is ready for its upload.
type sealedSegment struct {
	segment
	records []*pb.JournalRecord
	hasMore bool // later entries are probably waiting
}

// run uploads until ctx ends. Each iteration waits until a step is due, reads the replica's role,
// uploads at most one segment, supervises the jobs, and publishes the status.
func (u *uploader) run(ctx context.Context) {
	defer close(u.stopped)
	defer u.published.Store(nil)
	ticker := time.NewTicker(u.journal.config.interval)
	defer ticker.Stop()

	for hasMore := false; ; {
		if !hasMore {
			u.await(ctx, ticker.C)
		}
		if ctx.Err() != nil {
			return
		}

		u.observe(u.source.Role())
		u.publish() // the step may block until its timeout, while the lag grows
		hasMore, u.err = u.step(ctx)
		if ctx.Err() != nil {
			return
		}
		u.superviseJobs(ctx)
		u.publish()
		u.logFailure()
	}
}

// await waits until the next step is due: at the next tick, or when the journal requests an upload.
func (u *uploader) await(ctx context.Context, tick <-chan time.Time) {
	// After a failure only the tick counts. A busy journal would otherwise cause rapid retries, and
	// use up maxMisses before a backup has had time to flush.
	var wake <-chan struct{}
	if u.err == nil && u.misses == 0 {
		wake = u.journal.wake
	}

	select {
	case <-tick:
	case <-wake:
	case <-ctx.Done():
	}
}

// observe adopts the replica's current role and buffer.
func (u *uploader) observe(role journal.ArchiveRole) {
	b := u.journal.buffer.Load()
	wasReset := b != u.buffer
	hasNewRole := role.Epoch != u.role.Epoch || role.Primary != u.role.Primary

	// Another replica may have extended the timeline, or the log may no longer continue it. So the
	// next upload must list the store again.
	if wasReset || hasNewRole {
		u.closeTimeline()
		u.roleSince = time.Now()
		u.audits.repairs = repairBackoff{}
		u.misses = 0
		u.flushTo = b.logState().last
		b.restartLag()
	}

	if wasReset {
		u.hasJoined = false
	}
	u.hasJoined = u.hasJoined || role.Ready || role.Primary
	u.buffer = b
	u.role = role
}

// step uploads at most one segment, and reports whether the next step should follow at once.
func (u *uploader) step(ctx context.Context) (hasMore bool, err error) {
	// An entry waits at most half an interval for the checksum of its output.
	overdue := time.Now().Add(-u.journal.config.interval / 2)
	if u.role.Primary {
		return u.extend(ctx, overdue)
	}
	return u.flush(ctx, overdue)
}

// flush is the step of a backup. It uploads until the timeline has the entries that the backup had
// when the epoch began, and gives up if the backup's log does not continue the timeline.
func (u *uploader) flush(ctx context.Context, overdue time.Time) (hasMore bool, err error) {
	// The log of a backup that is not ready may have entries that the group has discarded.
	if u.flushTo == 0 || !u.role.Ready {
		return false, nil
	}

	hasMore, err = u.extend(ctx, overdue)
	isFlushed := u.timeline != nil && u.timeline.head.last.entry >= u.flushTo
	if isFlushed || u.misses >= maxMisses {
		u.flushTo = 0
		u.closeTimeline()
	}

	if errors.Is(err, errDiscontinuous) { // only the primary starts a timeline, and reports the gap
		return false, nil
	}
	return hasMore, err
}

// finish uploads the remaining stable entries once run has returned.
func (u *uploader) finish(ctx context.Context) error {
	select {
	case <-u.stopped:
	case <-ctx.Done():
		return ctx.Err()
	}

	// Until the replica has been ready with this log, the log may have entries that the group has
	// discarded.
	wasReset := u.buffer != u.journal.buffer.Load()
	if !u.hasJoined || wasReset {
		return nil
	}

	u.role.Skipped = u.source.Role().Skipped
	u.role.Ready = false // a stopping replica must not start a timeline, which would get no base
	for {
		hasMore, err := u.extend(ctx, time.Now())
		if errors.Is(err, errDiscontinuous) { // usually the successor has uploaded later entries
			return nil
		}
		if !hasMore {
			return err
		}
	}
}

// extend adds the next segment to the timeline, which it opens or starts if necessary. hasMore
// reports that further entries are probably waiting. See buffer.next for overdue.
func (u *uploader) extend(ctx context.Context, overdue time.Time) (hasMore bool, err error) {
	if u.timeline == nil || u.mustLeaveTimeline() {
		if err := u.openTimeline(ctx); err != nil {
			return false, err
		}
	}
	t := u.timeline

	// A segment refers to the release and to the skips, so those are uploaded first.
	if u.role.Primary {
		if err := u.putRelease(ctx, t); err != nil {
			return false, err
		}
	}
	if err := u.putSkips(ctx); err != nil {
		return false, err
	}

	if u.unsent == nil {
		log, isFull, err := u.buffer.next(t.head.last.entry, overdue)
		if err != nil {
			u.closeTimeline()
			return false, fmt.Errorf("archive: read entry %d from the buffer: %w", t.head.last.entry+1, err)
		}
		if len(log) == 0 {
			return false, nil
		}
		u.unsent = u.seal(log)
		u.unsent.hasMore = isFull
	}

	s := u.unsent
	if err := u.putSegment(ctx, t, s); err != nil {
		s.hasMore = true // entries accumulate until the retry succeeds
		return false, err
	}
	u.unsent = nil
	return s.hasMore, nil
}

// seal encodes log, which must not be empty, as the segment that follows the timeline's head. It
// also adds the size of the requests to loggedBytes, which decides when a base is due.
func (u *uploader) seal(log []logEntry) *sealedSegment {
	s := &sealedSegment{records: encodeRecords(u.buffer.seal, log)}
	s.after = u.timeline.head.last
	s.last = log[len(log)-1].position()
	for i := range log {
		if log[i].movesSlots() {
			s.move = uint64(log[i].OrderNum)
		}
		u.timeline.loggedBytes += int64(len(log[i].message.GetMessage()))
	}
	return s
}

// putSegment uploads s, and makes it the head of t.
func (u *uploader) putSegment(ctx context.Context, t *openTimeline, s *sealedSegment) error {
	m := &pb.ArchiveSegment{Records: s.records, Secret: u.buffer.owner.Secret, Previous: t.head.name,
		RetentionUs: u.journal.config.retention.Microseconds()}

	// The references let Reader.Verify notice and name an object that has been deleted.
	if n := len(t.bases); n > 0 {
		m.References = append(m.References, t.bases[n-1].name)
	}
	for _, name := range t.meta {
		if !isRelease(name) || u.isOwnRelease(name) {
			m.References = append(m.References, name)
		}
	}

	s.name = unique(t.dir.path+s.stem(), u.journal.config.fingerprint)
	if err := u.put(ctx, &pb.ArchiveObject{Name: s.name, Kind: &pb.ArchiveObject_Segment{Segment: m}}); err != nil {
		return err
	}
	t.head = s.segment
	u.buffer.setUploaded(s.last.entry)
	return nil
}

// putRelease uploads the descriptors of this build, unless t has them for the current recipients.
func (u *uploader) putRelease(ctx context.Context, t *openTimeline) error {
	if slices.ContainsFunc(t.meta, u.isOwnRelease) {
		return nil
	}

	schema := new(pb.Schema)
	if err := proto.Unmarshal(u.source.Schema, schema); err != nil {
		return err
	}
	files, err := proto.Marshal(inspect.MethodFiles(schema.GetMethods()))
	if err != nil {
		return err
	}

	release := &pb.ArchiveRelease{Build: u.source.Build, Version: ownVersion(u.source.Versions),
		Methods: schema.GetMethods(), Files: files}
	name := fmt.Sprintf("%s%s-%x", releasePrefix, time.Now().UTC().Format(createdLayout), u.source.Build)
	return u.putMeta(ctx, t, name, &pb.ArchiveObject{Kind: &pb.ArchiveObject_Release{Release: release}})
}

// isOwnRelease reports whether the named object has the descriptors of this build, encrypted to the
// current recipients.
func (u *uploader) isOwnRelease(name string) bool {
	isOwnBuild := strings.HasSuffix(stem(name), fmt.Sprintf("-%x", u.source.Build))
	return isRelease(name) && isOwnBuild && fingerprintOf(name) == u.journal.config.fingerprint
}

// ownVersion returns the first of a release's versions. The others are those that it can replace.
func ownVersion(versions string) string {
	own, _, _ := strings.Cut(versions, ",")
	return own
}

// putSkips uploads the IDs of the skipped tasks. Otherwise only etcd would have them, and a restore
// would crash in the task again. The task's entry can be in the store long before it is skipped.
func (u *uploader) putSkips(ctx context.Context) error {
	for _, id := range slices.Concat(u.timeline.skips, u.role.Skipped) {
		isSame := func(name string) bool { return strings.HasSuffix(stem(name), skipPrefix+id) }
		if slices.ContainsFunc(u.timeline.meta, isSame) {
			continue
		}
		if err := u.putMeta(ctx, u.timeline, skipPrefix+id, new(pb.ArchiveObject)); err != nil {
			return err
		}
	}
	return nil
}

// putMeta uploads a release or a skip to t. name is its name within metaDir.
func (u *uploader) putMeta(ctx context.Context, t *openTimeline, name string, m *pb.ArchiveObject) error {
	m.Name = unique(t.dir.path+metaDir+name, u.journal.config.fingerprint)
	if err := u.put(ctx, m); err != nil {
		return err
	}
	t.meta = append(t.meta, m.Name)
	return nil
}

// put uploads an object that fits in memory.
func (u *uploader) put(ctx context.Context, m *pb.ArchiveObject) error {
	var encoded bytes.Buffer
	err := writeObject(&encoded, u.journal.config.recipients, m, nil)
	if err == nil {
		err = u.journal.store.Put(ctx, m.GetName(), bytes.NewReader(encoded.Bytes()), int64(encoded.Len()))
	}
	if err != nil {
		return fmt.Errorf("archive: upload: %w", err)
	}
	return nil
}

// report is the status as of the last step.
type report struct {
	journal.ArchiveStatus
	buffer        *buffer   // nil unless the replica is the primary
	baselessSince time.Time // zero unless the timeline's first base has failed
}

// publish stores a report for status, which other goroutines call. A backup reports only counters.
func (u *uploader) publish() {
	r := &report{ArchiveStatus: journal.ArchiveStatus{Gaps: u.gaps, LastGap: u.lastGap,
		FailedAudits: u.audits.failures, LastFailedAudit: u.audits.lastFailure}}
	defer u.published.Store(r)
	if !u.role.Primary {
		return
	}

	r.buffer = u.buffer
	if err := errors.Join(u.auditError(), u.failure()); err != nil {
		r.Error = strings.ReplaceAll(err.Error(), "\n", "; ")
	}
	if t := u.timeline; t != nil {
		r.Timeline = t.id.String()
		r.Uploaded = t.head.last.entry
		r.Bases = len(usableBases(t.bases, t.start))
		if r.Bases == 0 && u.baseJob.err != nil {
			r.baselessSince = t.opened
		}
	}
}

// status returns the last report, with the lag as of now. Any goroutine may call it.
func (u *uploader) status() journal.ArchiveStatus {
	r := u.published.Load()
	if r == nil {
		return journal.ArchiveStatus{}
	}

	s := r.ArchiveStatus

	// The lag is the age of the oldest entry that is not uploaded. Without a base nothing can be
	// restored, so the lag then counts from the opening of the timeline.
	if r.buffer != nil {
		if since := cmp.Or(r.baselessSince, r.buffer.logState().pendingSince); !since.IsZero() {
			s.Lag = time.Since(since)
		}
	}
	return s
}

// failure returns the error of a request that is being retried, or nil.
func (u *uploader) failure() error {
	if !u.role.Primary {
		return u.err
	}
	return cmp.Or(u.err, u.baseJob.err, u.auditJob.err, u.retentionJob.err)
}

// logFailure logs the current failure, at most once per logInterval.
func (u *uploader) logFailure() {
	err := u.failure()
	if err == nil || errors.Is(err, errDiscontinuous) { // a gap is logged once it is certain
		return
	}
	if time.Since(u.loggedAt) >= logInterval {
		u.loggedAt = time.Now()
		u.source.Log.Warn("cannot update the archive; retrying", "err", err)
	}
}

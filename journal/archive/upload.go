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

// uploader copies one replica's buffer to the store. One goroutine owns the fields and works in
// steps, each of which uploads at most one segment. It starts a job (another goroutine) for each
// base, each audit and the retention.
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
	roleSince time.Time // when the role or the buffer last changed
	// hasJoined means that the replica has been the primary or an in-sync backup with this buffer.
	// Until then its log may have stable entries that the group has discarded in a rollback.
	hasJoined bool
	flushTo   uint64 // a backup uploads until the timeline has this entry; 0 once it has

	timeline *openTimeline  // nil until the store has been listed in this epoch
	unsent   *sealedSegment // its next segment, kept so that a retry decodes nothing
	misses   int            // consecutive listings that found no timeline that this log continues
	starting timelineStart  // the last attempt to start a timeline after a gap

	baseJob, auditJob, retentionJob job
	audits                          auditState

	err      error     // of the last step
	loggedAt time.Time // of the last warning about a failure
	gaps     uint64    // how many this uploader has reported
	lastGap  string    // describes the latest one
}

// sealedSegment is a segment whose entries are encoded as records with MACs. putSegment names,
// encrypts and uploads it.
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

		// Publish the role before the step. The step may block until the store times out, and
		// meanwhile a new primary's status must already show the growing lag.
		u.publish()
		hasMore, u.err = u.step(ctx)
		if ctx.Err() != nil { // the step was canceled, which is no failure to report
			return
		}

		u.superviseJobs(ctx)
		u.publish()
		u.logFailure()
	}
}

// await waits until the next step is due: when interval fires, or when the journal requests an
// upload.
func (u *uploader) await(ctx context.Context, interval <-chan time.Time) {
	// Ignore the journal's requests if the last step has failed, or has found no timeline that this
	// log continues (a miss). A busy journal would otherwise cause rapid retries. A new primary
	// would then use up its maxMisses and accept a gap, before a backup has had time to flush the
	// missing entries.
	var wake <-chan struct{}
	if u.err == nil && u.misses == 0 {
		wake = u.journal.wake
	}

	select {
	case <-interval:
	case <-wake:
	case <-ctx.Done():
	}
}

// observe copies the replica's current role and buffer into u. If the epoch, the role or the buffer
// has changed, the uploader starts over: it forgets the timeline, and a backup must flush the
// entries that it has now.
func (u *uploader) observe(role journal.ArchiveRole) {
	b := u.journal.buffer.Load()
	wasReset := b != u.buffer // Journal.Reset has replaced the log, or this is the first step
	hasNewRole := role.Epoch != u.role.Epoch || role.Primary != u.role.Primary

	// What the uploader knows of the timeline is out of date. Another replica may have extended the
	// timeline, or this replica's log may no longer continue it.
	if wasReset || hasNewRole {
		u.closeTimeline()
		u.roleSince = time.Now()
		u.audits.repairs = repairBackoff{}
		u.misses = 0
		u.flushTo = b.logState().last
		b.restartLag()
	}

	// A new log may have entries that the group has discarded. So finish must not upload that log
	// until the replica has been the primary or an in-sync backup with it.
	if wasReset {
		u.hasJoined = false
	}
	u.hasJoined = u.hasJoined || role.Ready || role.Primary
	u.buffer = b
	u.role = role
}

// step uploads at most one segment, and reports whether the next step should follow at once.
//
// The primary uploads all new stable entries in this way, and a backup only those of its flush.
func (u *uploader) step(ctx context.Context) (hasMore bool, err error) {
	// An entry is normally uploaded with the checksum of its output, which is logged later. Wait at
	// most half an interval for that checksum, so that a slow call cannot hold up the archive.
	checksumCutoff := time.Now().Add(-u.journal.config.interval / 2)
	if u.role.Primary {
		return u.extend(ctx, checksumCutoff)
	}
	return u.flush(ctx, checksumCutoff)
}

// flush is the step of a backup. It uploads the next segment, as extend does, until the timeline
// has entry flushTo. That is the last entry that the backup had when the epoch began.
//
// If the backup's log does not continue the timeline, flush returns no error, and gives up after
// maxMisses attempts.
func (u *uploader) flush(ctx context.Context, checksumCutoff time.Time) (hasMore bool, err error) {
	// Do nothing if this epoch's flush is over. Wait while the backup is not in sync, because its
	// log may then have entries that the group has discarded.
	if u.flushTo == 0 || !u.role.Ready {
		return false, nil
	}

	// extend also sets u.timeline if the log continues a timeline, and counts the misses.
	hasMore, err = u.extend(ctx, checksumCutoff)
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

// finish waits until run has returned, and then uploads the remaining stable entries of a stopping
// replica. It returns nil without uploading if the log may be out of date or does not continue the
// timeline. It does not retry a failed upload.
func (u *uploader) finish(ctx context.Context) error {
	select {
	case <-u.stopped:
	case <-ctx.Done():
		return ctx.Err()
	}

	// A log with which the replica has never joined the group may have entries that the group has
	// discarded. That includes a log that Journal.Reset has installed after the last step.
	wasReset := u.buffer != u.journal.buffer.Load()
	if !u.hasJoined || wasReset {
		return nil
	}

	u.role.Skipped = u.source.Role().Skipped // an execution may have been skipped after the last step

	// A stopping replica must not start a timeline, because it would never upload that timeline's
	// base. Only a replica that is Ready starts one.
	u.role.Ready = false

	for {
		// Wait for no entry's checksum, because a stopped replica logs no further ones.
		hasMore, err := u.extend(ctx, time.Now())
		if errors.Is(err, errDiscontinuous) { // usually the next primary has uploaded later entries
			return nil
		}
		if !hasMore {
			return err
		}
	}
}

// extend uploads the next segment, if there are new stable entries. Before that it opens or starts
// the timeline if necessary, and uploads any missing meta objects. hasMore reports that further
// entries are probably waiting. The error wraps errDiscontinuous if the log does not continue the
// timeline.
//
// An entry whose output has no checksum yet is held back if it was appended after checksumCutoff.
func (u *uploader) extend(ctx context.Context, checksumCutoff time.Time) (hasMore bool, err error) {
	if u.timeline == nil || u.mustLeaveTimeline() {
		if err := u.openTimeline(ctx); err != nil {
			return false, err
		}
	}
	t := u.timeline

	// A segment names the meta objects, so upload those first. Only the primary uploads its
	// release's descriptors, because confirm takes them as proof that a primary has seen the
	// timeline.
	if u.role.Primary {
		if err := u.putRelease(ctx, t); err != nil {
			return false, err
		}
	}
	if err := u.putSkips(ctx); err != nil {
		return false, err
	}

	// Build the next segment, unless a failed upload has left one to retry.
	if u.unsent == nil {
		log, isFull, err := u.buffer.next(t.head.last.entry, checksumCutoff)
		if err != nil {
			// This replica cannot supply the next entry. List the store again in the next step:
			// another replica may have uploaded it, or else a new timeline is needed.
			u.closeTimeline()
			return false, fmt.Errorf("archive: read entry %d from the buffer: %w", t.head.last.entry+1, err)
		}
		if len(log) == 0 {
			return false, nil
		}
		u.unsent = u.buildSegment(log)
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

// buildSegment encodes log, which must not be empty, as the segment that follows the timeline's
// head. It also adds the size of the requests to the timeline's loggedBytes, which decides when a
// base is due.
func (u *uploader) buildSegment(log []logEntry) *sealedSegment {
	s := &sealedSegment{records: encodeRecords(u.buffer.seal, log)}
	s.after = u.timeline.head.last
	s.last = log[len(log)-1].position()
	for i := range log {
		// The segment's name shows its last move, so that an export finds moves without a download.
		if log[i].movesSlots() {
			s.move = uint64(log[i].OrderNum)
		}
		u.timeline.loggedBytes += int64(len(log[i].message.GetMessage()))
	}
	return s
}

// putSegment uploads s, whose entries are already encoded, as the next segment of t. If that
// succeeds, it makes s the head of t, and stops counting the entries of s in the lag. After an
// error t is unchanged, and the caller may retry with the same s.
func (u *uploader) putSegment(ctx context.Context, t *openTimeline, s *sealedSegment) error {
	m := &pb.ArchiveSegment{Records: s.records, Secret: u.buffer.owner.Secret, Previous: t.head.name,
		RetentionUs: u.journal.config.retention.Microseconds()}

	// Record the names of the latest base, the skips and this build's release in the segment. If
	// one of those objects is deleted later, Reader.Verify can then report which one is missing.
	if n := len(t.bases); n > 0 {
		m.References = append(m.References, t.bases[n-1].name)
	}
	for _, name := range t.meta {
		if !isRelease(name) || u.isOwnRelease(name) {
			m.References = append(m.References, name)
		}
	}

	// Give each attempt its own name, with a random suffix. A failed attempt may still have stored
	// its object, and some servers delete an object when its replacement is interrupted. A
	// duplicate does no harm, because the chain omits it.
	s.name = unique(t.dir.path+s.stem(), u.journal.config.fingerprint)
	if err := u.put(ctx, &pb.ArchiveObject{Name: s.name, Kind: &pb.ArchiveObject_Segment{Segment: m}}); err != nil {
		return err
	}

	t.head = s.segment
	u.buffer.setUploaded(s.last.entry)
	return nil
}

// putRelease uploads the protobuf descriptors of this build's methods, with which a tool can decode
// the archived requests. It does nothing if t already has them for the current recipients, whose
// fingerprint putMeta appends to the object's name.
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

// ownVersion returns a release's own version, which is the first in the comma-separated list
// versions. The others are the versions that the release is compatible with.
func ownVersion(versions string) string {
	own, _, _ := strings.Cut(versions, ",")
	return own
}

// putSkips uploads a meta object for each skipped execution that the timeline does not name yet.
// Otherwise only etcd would know of the skip, and a restore without that etcd would run the
// execution and crash. A skip cannot be part of the execution's segment, because that segment may
// have been uploaded long before the operator skips the execution.
func (u *uploader) putSkips(ctx context.Context) error {
	// u.role has only the skips of this process. Add those that the timeline had when it was
	// opened, so that they too are uploaded again if someone deletes their objects.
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

// putMeta uploads m, a release or a skip, and adds it to t.meta. It sets m.Name to name within the
// timeline's metaDir, plus a unique suffix.
func (u *uploader) putMeta(ctx context.Context, t *openTimeline, name string, m *pb.ArchiveObject) error {
	m.Name = unique(t.dir.path+metaDir+name, u.journal.config.fingerprint)
	if err := u.put(ctx, m); err != nil {
		return err
	}
	t.meta = append(t.meta, m.Name)
	return nil
}

// put encodes m in memory, encrypts it if there are recipients, and uploads it under m.Name.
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
	baselessSince time.Time // when the timeline was opened, if it has no base; else zero
	uploadedTime  time.Time // the group's time at the entry Uploaded
}

// publish copies the uploader's state to u.published, so that other goroutines can call u.status
// without a data race. A backup publishes only its gaps and failed audits.
func (u *uploader) publish() {
	r := &report{ArchiveStatus: journal.ArchiveStatus{Gaps: u.gaps, LastGap: u.lastGap,
		FailedAudits: u.audits.failures, LastFailedAudit: u.audits.lastFailure}}
	defer u.published.Store(r) // only once r is complete
	if !u.role.Primary {
		return
	}

	r.buffer = u.buffer
	if err := errors.Join(u.auditError(), u.failure()); err != nil {
		r.Error = strings.ReplaceAll(err.Error(), "\n", "; ") // errors.Join inserts newlines
	}

	if t := u.timeline; t != nil {
		r.Timeline = t.id.String()
		r.Uploaded = t.head.last.entry
		r.uploadedTime = t.head.last.public().Time
		r.Bases = len(basesWithLog(t.bases, t.start))

		// A timeline without a base cannot be restored, so the status must report a lag even if all
		// entries are uploaded.
		if r.Bases == 0 {
			r.baselessSince = t.opened
		}
	}
}

// status returns the state that publish has stored last, with the lag as of now. It returns the
// zero status while run is not running. Any goroutine may call it.
func (u *uploader) status() journal.ArchiveStatus {
	r := u.published.Load()
	if r == nil {
		return journal.ArchiveStatus{}
	}

	s := r.ArchiveStatus

	// Only the primary reports a lag, because a backup does not upload continuously.
	//
	// The lag counts from pendingSince, when the oldest entry that is not uploaded was appended, or
	// from baselessSince if that is earlier.
	if isPrimary := r.buffer != nil; isPrimary {
		for _, since := range []time.Time{r.buffer.logState().pendingSince, r.baselessSince} {
			if !since.IsZero() {
				s.Lag = max(s.Lag, time.Since(since))
			}
		}
	}
	return s
}

// failure returns the error of the last step or, on the primary, of a job's last attempt or
// an overdue audit. It returns nil if nothing has failed.
func (u *uploader) failure() error {
	// A backup never retries a job, so it would report an error from its time as the primary
	// indefinitely.
	if !u.role.Primary {
		return u.err
	}
	return cmp.Or(u.err, u.baseJob.err, u.auditJob.err, u.retentionJob.err, u.overdueAuditError())
}

// logFailure logs the current failure, at most once per logInterval.
func (u *uploader) logFailure() {
	err := u.failure()

	// errDiscontinuous is normal after a failover, until a backup has flushed. If it does end in a
	// gap, setTimeline logs that.
	if err == nil || errors.Is(err, errDiscontinuous) {
		return
	}

	if time.Since(u.loggedAt) >= logInterval {
		u.loggedAt = time.Now()
		u.source.Log.Warn("cannot update the archive; retrying", "err", err)
	}
}

package archive

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"
)

const (
	// otherWriterPeriod is how long the status reports another writer. A repair does not stop that
	// writer, so the error must outlast the repair until an operator has seen it.
	otherWriterPeriod = time.Hour
	otherWriterRemedy = "give any copy of this group's volumes its own location and credentials"

	// repairBackoffFactor is the growth of the pause between two repairs. With the defaults the
	// pauses are 3 minutes, 30 minutes, 5 hours, and then the base interval.
	repairBackoffFactor = 10

	// maxAuditIntervals is the number of intervals after which a running audit is overdue.
	maxAuditIntervals = 2
)

// auditState is what an uploader remembers of its audits, across timelines.
type auditState struct {
	began       time.Time // of the latest audit
	failures    uint64
	lastFailure string

	otherWriter   error // the latest evidence of one, or nil
	otherWriterAt time.Time

	repairs repairBackoff
}

// repairBackoff spaces the repairs. Each uploads a whole base, and would otherwise be repeated at
// every audit while a rule of the bucket or another writer keeps undoing it.
type repairBackoff struct {
	last  time.Time     // when the last repair began
	pause time.Duration // the minimum time from then to the next one
}

// tryBegin reports whether a repair may begin now, because the pause after the last one has passed.
// If so, it records the new repair, and lengthens the next pause. The first pause is the audit
// interval, and the longest is the base interval.
func (b *repairBackoff) tryBegin(c config) bool {
	elapsed := time.Since(b.last)
	if elapsed < b.pause {
		return false
	}

	// If the last repair has held for twice the longest pause, this is a new fault. Start the
	// backoff again, or the old fault would delay the repairs of the new one.
	if hasLasted := elapsed/2 > max(c.baseInterval, c.auditInterval); hasLasted {
		b.pause = 0
	}

	b.last = time.Now()
	b.pause = min(max(repairBackoffFactor*b.pause, c.auditInterval), c.baseInterval)
	return true
}

// startAudit starts a job that audits the timeline, if an audit is due. When the job has ended, the
// uploader updates its lists of the timeline's bases and meta objects. If the audit has found a
// fault, the uploader reports the fault and schedules a repair.
func (u *uploader) startAudit(ctx context.Context) {
	t := u.timeline
	if time.Now().Before(t.auditAt) {
		u.auditJob.err = nil // no retry is pending, so the status must not show an old error
		return
	}

	// The audit runs in its own goroutine, so it gets copies of the uploader's fields.
	a := &audit{
		store:        u.journal.store,
		buffer:       u.buffer,
		id:           t.id,
		head:         t.head.last,
		auditedUntil: t.auditedTo.time,

		// A base is usable only if it has the current recipients and the latest promotion. The
		// checkpoint can lack that promotion for as long as an open stream postpones the next one.
		fingerprint: u.journal.config.fingerprint,
		promoted:    max(u.buffer.logState().checkpoint.promoted, u.role.Promoted),

		// These tell a former primary's late upload from that of another writer.
		epoch:        u.role.Epoch,
		primarySince: u.roleSince,
	}
	began := time.Now()
	u.audits.began = began

	// The uploader can upload and delete objects while the audit lists them. Remember the objects
	// that it knows now, so that reconcile can tell those changes from the audit's findings.
	knownBases := setOf(t.bases)
	knownMeta := setOf(t.meta)

	// The callback runs in the uploader's goroutine, and only if a.run could list the store.
	u.auditJob.start(ctx, t, a.run, func(current *openTimeline) {
		if current != t { // t was closed and opened again, so the findings are out of date
			return
		}

		// Adopt the audit's listing, so that the uploader notices deleted objects and replaces
		// them.
		hasNewBase := slices.ContainsFunc(t.bases, func(b base) bool { return !knownBases[b] })
		t.bases = reconcile(t.bases, knownBases, a.bases)
		sortBases(t.bases)
		t.meta = reconcile(t.meta, knownMeta, a.meta)

		// Discard the result in two cases. The audit then stays due, and runs again.
		//
		// First, the audit may have listed the store just before a new base arrived, and so found
		// no base. Second, a primary that is not verified may have a successor, whose uploads
		// would look like those of another writer.
		mayHaveMissedBase := !a.reachesBase && hasNewBase
		mayBeDeposed := a.conflict != nil && !u.verifyPrimary(ctx)
		if mayHaveMissedBase || mayBeDeposed {
			return
		}

		t.auditAt = began.Add(u.journal.config.auditInterval)
		t.auditedTo = a.head
		t.fault = a.fault()
		if t.fault != nil {
			u.reportFailedAudit(t.fault)
			u.scheduleRepair(a.findings)
		}
	})
}

// verifyPrimary reports whether the replica is still the primary of u.role.Epoch, and no other
// replica had taken over when it was called. It blocks as journal.ArchiveSource.VerifyPrimary does.
func (u *uploader) verifyPrimary(ctx context.Context) bool {
	if !u.source.VerifyPrimary(ctx) {
		return false
	}

	// u.role dates from the beginning of the step, so the replica may have verified a later epoch.
	now := u.source.Role()
	return now.Primary && now.Ready && now.Epoch == u.role.Epoch
}

// reconcile corrects listed, a listing of the store, for the uploads and deletions that the
// uploader made while the listing ran. before and after are the objects that the uploader knew
// before and after the listing. The result is listed without the deleted objects, and with the
// uploaded ones.
func reconcile[T comparable](after []T, before map[T]bool, listed []T) []T {
	isKnown := setOf(after)
	isListed := setOf(listed)

	wasDeleted := func(object T) bool { return before[object] && !isKnown[object] }
	all := slices.DeleteFunc(slices.Clone(listed), wasDeleted)

	for _, object := range after {
		wasUploaded := !before[object]
		if wasUploaded && !isListed[object] {
			all = append(all, object)
		}
	}
	return all
}

func setOf[T comparable](all []T) map[T]bool {
	set := make(map[T]bool, len(all))
	for _, element := range all {
		set[element] = true
	}
	return set
}

// reportFailedAudit logs the fault that an audit has found, and records it for the status.
func (u *uploader) reportFailedAudit(fault error) {
	u.audits.failures++
	u.audits.lastFailure = fault.Error()

	remedy := "the primary uploads a base; unless the recipients have changed, find out what deletes objects"
	// Remember another writer, so that auditError still shows it after the repair.
	if errors.Is(fault, errOtherWriter) {
		remedy = otherWriterRemedy
		u.audits.otherWriter = fault
		u.audits.otherWriterAt = time.Now()
	}
	u.source.Log.Error("the archive has failed its audit", "err", fault, "remedy", remedy)
}

// scheduleRepair marks the timeline for a repair after a failed audit. The repair is a new timeline
// if readers would prefer someone else's objects (f.conflict), and otherwise a new base.
// scheduleRepair schedules nothing if that repair is already due, or the last repair is too recent.
//
// A successful tryBegin lengthens the pause between repairs, so it is not called for a repair that
// is already due.
func (u *uploader) scheduleRepair(f findings) {
	t := u.timeline
	if f.conflict != nil {
		// A base would not help. Readers follow the newest entry of the newest timeline, and that
		// entry may be someone else's.
		t.isAbandoned = t.isAbandoned || u.audits.repairs.tryBegin(u.journal.config)
		return
	}

	// The new base must not precede the intact part of the log, or it would not lead to the head.
	t.intactFrom = f.intactFrom.entry
	t.needsBase = t.needsBase || u.audits.repairs.tryBegin(u.journal.config)
}

// auditError returns the audit failure that the status shows, or nil. It returns the evidence of
// another writer for otherWriterPeriod, even after a repair, because a repair does not stop that
// writer. It returns any other fault until an audit passes.
func (u *uploader) auditError() error {
	if u.audits.otherWriter != nil && time.Since(u.audits.otherWriterAt) < otherWriterPeriod {
		return fmt.Errorf("archive: audit: %w; %s", u.audits.otherWriter, otherWriterRemedy)
	}
	if t := u.timeline; t != nil && t.fault != nil {
		return fmt.Errorf("archive: audit: the latest state cannot be restored: %w", t.fault)
	}
	return nil
}

// overdueAuditError returns an error if the running audit is overdue. A store can hang and ignore
// its context, as a lost mount does. An idle group sends no other request, and would look healthy.
func (u *uploader) overdueAuditError() error {
	limit := maxAuditIntervals * u.journal.config.auditInterval
	if u.auditJob.isRunning() && time.Since(u.audits.began) > limit {
		return fmt.Errorf("archive: audit: it has not finished within %v; check that the store responds", limit)
	}
	return nil
}

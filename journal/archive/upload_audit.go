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
)

// auditState is what an uploader remembers of its audits, across timelines.
type auditState struct {
	failures    uint64
	lastFailure string

	otherWriter   error // the latest evidence of one, or nil
	otherWriterAt time.Time

	repairs repairBackoff
}

// repairBackoff spaces the repairs. Each uploads a whole base, and would otherwise be repeated at
// every audit while a rule of the bucket or another writer keeps undoing it.
type repairBackoff struct {
	last  time.Time
	pause time.Duration
}

// take reports whether a repair may begin now, and if so counts it.
func (b *repairBackoff) take(c config) bool {
	elapsed := time.Since(b.last)
	if elapsed < b.pause {
		return false
	}

	// If the last repair has held for twice the longest pause, this is a new fault, and the backoff
	// starts again.
	if hasLasted := elapsed/2 > max(c.baseInterval, c.auditInterval); hasLasted {
		b.pause = 0
	}

	b.last = time.Now()
	b.pause = min(max(repairBackoffFactor*b.pause, c.auditInterval), c.baseInterval)
	return true
}

// startAudit starts an audit of the timeline, if one is due.
func (u *uploader) startAudit(ctx context.Context) {
	t := u.timeline
	if time.Now().Before(t.auditAt) {
		u.auditJob.err = nil
		return
	}

	a := &audit{store: u.journal.store, buffer: u.buffer, id: t.id, head: t.head.last, since: t.auditedTo.time,
		fingerprint: u.journal.config.fingerprint, promoted: u.buffer.logState().checkpoint.promoted,
		epoch: u.role.Epoch, tookOver: u.roleSince}
	began := time.Now()

	// Other jobs can upload and delete objects during the audit, so remember what was known before.
	knownBases := setOf(t.bases)
	knownMeta := setOf(t.meta)

	u.auditJob.start(ctx, t, a.run, func(current *openTimeline) {
		if current != t { // t was closed and opened again, so the findings are out of date
			return
		}

		hasNewBase := slices.ContainsFunc(t.bases, func(b base) bool { return !knownBases[b] })
		t.bases = reconcile(t.bases, knownBases, a.bases)
		sortBases(t.bases)
		t.meta = reconcile(t.meta, knownMeta, a.meta)

		// Discard a doubtful result, and leave the audit due. The listing may have preceded the
		// upload of a base. And a primary without a lease may have a successor, whose uploads it
		// cannot tell from those of another writer.
		mayHaveMissedBase := !a.hasBase && hasNewBase
		mayBeDeposed := a.takeover != nil && !u.hasLease()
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

// hasLease reports whether the replica is still the only primary.
func (u *uploader) hasLease() bool {
	now := u.source.Role()
	return now.Primary && now.Ready && now.Epoch == u.role.Epoch
}

// reconcile returns the objects that the store has now. listed is a listing of the store, which may
// have missed concurrent changes. before and now are the objects that the uploader knew before and
// after that listing, so their difference is what the uploader has changed meanwhile.
func reconcile[T comparable](now []T, before map[T]bool, listed []T) []T {
	isKnown := setOf(now)
	isListed := setOf(listed)

	wasDeleted := func(object T) bool { return before[object] && !isKnown[object] }
	all := slices.DeleteFunc(slices.Clone(listed), wasDeleted)

	for _, object := range now {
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
	if errors.Is(fault, errOtherWriter) {
		remedy = otherWriterRemedy
		u.audits.otherWriter = fault
		u.audits.otherWriterAt = time.Now()
	}
	u.source.Log.Error("the archive has failed its audit", "err", fault, "remedy", remedy)
}

// scheduleRepair makes a base or a new timeline due, unless the last repair is too recent.
func (u *uploader) scheduleRepair(f findings) {
	t := u.timeline
	if f.takeover != nil {
		// A base would not help, because readers follow the newest entry of the newest timeline.
		t.isAbandoned = t.isAbandoned || u.audits.repairs.take(u.journal.config)
		return
	}

	t.intactFrom = f.intactFrom.entry
	t.needsBase = t.needsBase || u.audits.repairs.take(u.journal.config)
}

// auditError returns the finding that the status shows, or nil. Another writer is shown for
// otherWriterPeriod, and any other fault until an audit passes.
func (u *uploader) auditError() error {
	if u.audits.otherWriter != nil && time.Since(u.audits.otherWriterAt) < otherWriterPeriod {
		return fmt.Errorf("archive: audit: %w; %s", u.audits.otherWriter, otherWriterRemedy)
	}
	if t := u.timeline; t != nil && t.fault != nil {
		return fmt.Errorf("archive: audit: the latest state cannot be restored: %w", t.fault)
	}
	return nil
}

package archive

import (
	"context"
	"errors"
	"time"
)

const (
	// maxTransferBackoff limits the pause after a failed job that may transfer a whole base.
	maxTransferBackoff = 5 * time.Minute
	// maxAuditBackoff is shorter, because the status shows the failure until the next attempt.
	maxAuditBackoff = 10 * time.Second
)

// job is slow work on a timeline, which runs in its own goroutine so that the segments do not wait
// for it. Only the uploader's goroutine uses the fields.
type job struct {
	done   chan error // nil unless the job is running
	cancel context.CancelCauseFunc
	path   string              // of its timeline
	apply  func(*openTimeline) // records its success

	err     error         // of the last attempt
	backoff time.Duration // the pause after the next failure; the first retry has none
	retryAt time.Time
}

func (j *job) isRunning() bool { return j.done != nil }

// mayStart reports whether the job is idle, and the backoff after its last failure has passed.
func (j *job) mayStart() bool { return !j.isRunning() && !time.Now().Before(j.retryAt) }

// start runs work for t in a new goroutine. If work succeeds, a later call of collect runs apply in
// the uploader's goroutine, so only apply may change the timeline.
func (j *job) start(ctx context.Context, t *openTimeline, work func(context.Context) error, apply func(*openTimeline)) {
	done := make(chan error, 1)
	ctx, j.cancel = context.WithCancelCause(ctx)
	j.done = done
	j.path = t.dir.path
	j.apply = apply
	go func() { done <- work(ctx) }()
}

// collect takes the job's result if the job has ended, without waiting for it. After a success it
// runs the job's apply function. After a failure it schedules a retry: the first at once, and later
// ones after a pause that doubles from minBackoff to maxBackoff.
//
// t is the uploader's current timeline, or nil. collect cancels a job for any other timeline.
func (j *job) collect(t *openTimeline, minBackoff, maxBackoff time.Duration) {
	// A job for an earlier timeline is useless, and the same job for t cannot start while it runs.
	// Do not cancel the job if t is nil, because the uploader may open the job's timeline again.
	hasTimelineEnded := t != nil && t.dir.path != j.path
	if j.isRunning() && hasTimelineEnded {
		j.cancel(errors.New("its timeline has ended"))
	}

	select {
	case j.err = <-j.done:
	default: // the job is still running, or was never started
		return
	}
	j.cancel(nil) // releases the context
	j.done = nil

	if j.err != nil {
		j.retryAt = time.Now().Add(j.backoff)
		j.backoff = min(max(2*j.backoff, minBackoff), maxBackoff)
		return
	}

	j.backoff = 0
	if t != nil && t.dir.path == j.path { // the result describes only the job's own timeline
		j.apply(t)
	}
}

// superviseJobs collects the results of the jobs that have ended, and starts the jobs that are due.
func (u *uploader) superviseJobs(ctx context.Context) {
	interval := u.journal.config.interval
	u.baseJob.collect(u.timeline, interval, maxTransferBackoff)
	u.retentionJob.collect(u.timeline, interval, maxTransferBackoff)
	u.auditJob.collect(u.timeline, interval, maxAuditBackoff)

	// Only the primary starts jobs, and only while its segments reach the store.
	if !u.role.Primary || u.timeline == nil || u.err != nil {
		return
	}

	// The retention must not start in three cases:
	//   - During the upload of a base, because it could delete the log that the base needs.
	//   - During an audit, which might list a base, miss its deleted log, and report a fault.
	//   - After a failed audit, because the old objects may be the only ones that restore, or may
	//     belong to another writer.
	mayDelete := !u.baseJob.isRunning() && !u.auditJob.isRunning() && u.timeline.fault == nil
	if u.retentionJob.mayStart() && mayDelete {
		u.startRetention(ctx)
	}
	if u.baseJob.mayStart() {
		u.startBase(ctx)
	}
	if u.auditJob.mayStart() {
		u.startAudit(ctx)
	}
}

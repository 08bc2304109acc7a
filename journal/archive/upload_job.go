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

	err     error // of the last attempt
	backoff time.Duration
	retryAt time.Time
}

func (j *job) isRunning() bool { return j.done != nil }

func (j *job) mayStart() bool { return !j.isRunning() && !time.Now().Before(j.retryAt) }

func (j *job) start(ctx context.Context, t *openTimeline, work func(context.Context) error, apply func(*openTimeline)) {
	done := make(chan error, 1)
	ctx, j.cancel = context.WithCancelCause(ctx)
	j.done = done
	j.path = t.dir.path
	j.apply = apply
	go func() { done <- work(ctx) }()
}

// collect takes the result of a job that has ended. t is the current timeline, or nil.
func (j *job) collect(t *openTimeline, minBackoff, maxBackoff time.Duration) {
	if j.isRunning() && t != nil && t.dir.path != j.path { // the new timeline must not wait for it
		j.cancel(errors.New("its timeline has ended"))
	}

	select {
	case j.err = <-j.done:
	default:
		return
	}
	j.cancel(nil)
	j.done = nil

	if j.err != nil {
		j.retryAt = time.Now().Add(j.backoff)
		j.backoff = min(max(2*j.backoff, minBackoff), maxBackoff)
		return
	}
	j.backoff = 0
	if t != nil && t.dir.path == j.path {
		j.apply(t)
	}
}

// superviseJobs collects the jobs that have ended, and starts those that are due.
func (u *uploader) superviseJobs(ctx context.Context) {
	interval := u.journal.config.interval
	u.baseJob.collect(u.timeline, interval, maxTransferBackoff)
	u.retentionJob.collect(u.timeline, interval, maxTransferBackoff)
	u.auditJob.collect(u.timeline, interval, maxAuditBackoff)

	if !u.role.Primary || u.timeline == nil || u.err != nil {
		return
	}

	// The retention would not keep the log of a base that is being uploaded, and an audit would
	// miss the log of a base that it has listed. After a failed audit the old objects may be the
	// only ones that restore, or belong to another writer.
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

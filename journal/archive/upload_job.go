package archive

import (
	"context"
	"errors"
	"time"
)

// maxJobBackoff limits the pause after a failed job. Each attempt may transfer a whole base.
const maxJobBackoff = 5 * time.Minute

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
func (j *job) collect(t *openTimeline, interval time.Duration) {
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
		j.backoff = min(max(2*j.backoff, interval), maxJobBackoff)
		return
	}
	j.backoff = 0
	if t != nil && t.dir.path == j.path {
		j.apply(t)
	}
}

// superviseJobs collects the jobs that have ended, and starts those that are due.
func (u *uploader) superviseJobs(ctx context.Context) {
	u.baseJob.collect(u.timeline, u.journal.config.interval)
	u.retentionJob.collect(u.timeline, u.journal.config.interval)

	if !u.role.Primary || u.timeline == nil || u.err != nil {
		return
	}
	if u.retentionJob.mayStart() && !u.baseJob.isRunning() { // it would not keep the log of that base
		u.startRetention(ctx)
	}
	if u.baseJob.mayStart() {
		u.startBase(ctx)
	}
}

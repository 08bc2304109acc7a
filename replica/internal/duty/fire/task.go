package fire

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/replica/internal/timers"
)

// runTask calls the function of a due task, without holding any keys. The task's timer then fires
// with the outcome, in an attempt like that of any timer.
func (s *scheduler) runTask(r *timers.Run) {
	outcome := s.callTask(r.Row)

	s.mu.Lock()
	defer s.mu.Unlock()
	s.queue.FinishRun(r, outcome)
	if s.mayStart() {
		s.startAll()
	}
}

// callTask returns the outcome of one attempt of the task whose timer is in row. It returns nil
// without calling the task's function if the timer is no longer current, or if the epoch ends.
func (s *scheduler) callTask(row tables.Row) *tables.TaskOutcome {
	m := s.pr.Member()
	for s.awaitSafeStart() != nil {
		select {
		case <-time.After(retryInterval):
		case <-s.pr.Ctx.Done():
			return nil
		}
	}

	// Read the request before the timer. If the timer is still current afterwards, the request
	// belongs to it, and not to a later task with the same key.
	rows := m.Executor.Rows()
	task := rows.Catalog().TaskOf(row.Table)
	request := rows.Get(task.Name, row.Key)
	if !rows.IsCurrent(row) {
		return nil
	}
	return m.Executor.App().RunTask(s.pr.Ctx, task, row.Key, request)
}

// awaitSafeStart waits until the primary may act on the tasks that it has seen so far.
func (s *scheduler) awaitSafeStart() error {
	// Let one goroutine wait at a time, or each acknowledgement of a backup would wake them all.
	// Take the entry first, so that the wait of one task covers those that queue behind it.
	m := s.pr.Member()
	last := m.LastEntry()
	s.taskPacing <- struct{}{}
	defer func() { <-s.taskPacing }()

	// A payment cannot be undone, so no failover may lose the call that has started it (the output
	// commit rule).
	if err := m.AwaitTask(s.pr.Ctx, last); err != nil {
		return err
	}

	// A primary that cannot write could not log the result. It may also be deposed, and its
	// successor may have ended the task long ago.
	return s.pr.AwaitWritable(s.pr.Ctx)
}

package fire

import (
	"context"
	"time"
)

const (
	// taskDrainTimeout limits how long a planned change of the primary waits for the running tasks.
	// No task starts meanwhile, so a receiver that hangs delays all others by this much.
	taskDrainTimeout  = 5 * time.Second
	drainPollInterval = 10 * time.Millisecond
)

// Drain starts no task until resume is called, and waits until the log has the outcomes of the
// running ones, which a successor would otherwise repeat. Calls and timers continue.
//
// It waits for at most taskDrainTimeout, and for at most half of the time that ctx has beyond
// reserve. It does nothing unless this replica is the primary.
func (d *Duty) Drain(ctx context.Context, reserve time.Duration) (resume func()) {
	s := d.current()
	if s == nil {
		return func() {}
	}
	s.addDrains(1)

	timeout := taskDrainTimeout
	if deadline, ok := ctx.Deadline(); ok {
		timeout = min(timeout, (time.Until(deadline)-reserve)/2)
	}
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()

	for ctx.Err() == nil && d.HasRunningTasks() {
		select {
		case <-time.After(drainPollInterval):
		case <-ctx.Done():
		}
	}
	return func() { s.addDrains(-1) }
}

// HasRunningTasks reports whether Drain would wait. A primary that cannot write, for example
// because its backups have stopped too, could not log an outcome, and so does not wait.
func (d *Duty) HasRunningTasks() bool {
	s := d.current()
	if s == nil {
		return false
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	return s.mayStart() && s.tasks.HasCalls()
}

func (s *scheduler) addDrains(delta int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.drains += delta
	s.wake()
}

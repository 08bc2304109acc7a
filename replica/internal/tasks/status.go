package tasks

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/replica/internal/timers"
)

// Status describes the operations of one declared task.
type Status struct {
	Name     string
	Waiting  int           // are due, and wait for a place
	Running  int           // hold a place; see Call
	Retrying int           // are pending and have failed, whether they sleep, wait or run
	Dead     int           // dead letters
	Lag      time.Duration // since the oldest was due that waits for a place or for its keys

	// The dispatcher sees no errors, so its caller sets these fields.
	LastError    string
	LastErrorKey string
	LastErrorAt  time.Time
	HasErrorText bool

	NextRetryAt time.Time
}

// Status describes each declared task at nowUs, in the order of their names.
func (d *Dispatcher) Status(nowUs int64) (all []Status) {
	for _, t := range d.tasks {
		oldestUs := min(nowUs, t.backlog.oldest())
		for _, c := range t.calls {
			if c.isQueued() {
				oldestUs = min(oldestUs, c.sinceUs)
			}
		}

		all = append(all, Status{
			Name: t.name, Waiting: t.backlog.byAge.Len(), Running: t.backlog.taken,
			Retrying: t.counts.Retrying, Dead: t.counts.Dead,
			Lag: time.UnixMicro(nowUs).Sub(time.UnixMicro(oldestUs)), NextRetryAt: d.nextRetry(t),
		})
	}
	return all
}

// maxRetrySearch limits the timers that a status examines for the next retry of a task.
const maxRetrySearch = 1000

// nextRetry returns when the first delay of a failed operation of t ends, or the zero time.
func (d *Dispatcher) nextRetry(t *task) (at time.Time) {
	first, ok := d.future.Min()
	if !ok || t.counts.Retrying == 0 {
		return at
	}

	examined := 0
	d.future.Ascend(first, func(item timers.Item) bool {
		if item.Table == t.table && tables.DecodeTimer(item.Value).GetAttempts() > 0 {
			at = time.UnixMicro(item.DueUs).UTC()
		}
		examined++
		return at.IsZero() && examined < maxRetrySearch
	})
	return at
}

// Counts returns the numbers of the timers of all tasks.
func (d *Dispatcher) Counts() (sum timers.Counts) {
	for _, t := range d.tasks {
		sum = sum.Plus(t.counts)
	}
	return sum
}

// IsEmpty reports whether no task can be called until a row changes.
func (d *Dispatcher) IsEmpty() bool { return d.Counts().Pending == 0 }

// HasDue reports whether the timer of a task has become due, and has not fired yet.
func (d *Dispatcher) HasDue() bool { return d.Counts().Pending > d.future.Len() }

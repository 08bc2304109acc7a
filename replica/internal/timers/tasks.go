package timers

import (
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/tables"
)

// The timer of a task takes a detour through the Queue. When it is due, it waits in the task's
// backlog, and not in a lane, because a slow receiver must not delay the timers with the same keys.
// It joins its lane only with the outcome of a Call.
//
//	future → backlog → Call → lane → Attempt

// defaultTaskLimit is the number of places of a task that has no limit of its own.
const defaultTaskLimit = 100

// A task holds the due timers of one declared task.
type task struct {
	Counts

	name    string
	table   string // of the timers
	backlog *backlog
	calls   map[string]*Call // by key; those whose timers are still in the queue

	interrupted map[string]bool // the keys that failInterrupted has failed, until their next calls
}

// A Call is the permission to call the function of a task. Its owner must pass it to FinishCall and
// to MarkReturned, in either order.
//
// A call holds a place until the function has returned and the timer has left the queue. The limit
// thus also bounds the results that wait for their keys, and the functions that ignore the end of
// their attempts, which would otherwise pile up with their connections.
type Call struct {
	tables.Row // of the task's timer

	// WasInterrupted is set if this primary has failed the previous attempt; see MarkFailover.
	WasInterrupted bool

	task        *task
	root        root
	item        *dueItem
	sinceUs     int64               // when the timer began to wait
	outcome     *tables.TaskOutcome // nil until the call has finished
	hasEnded    bool                // it has finished, and its timer is in no lane
	hasReturned bool
}

// end records that the queue no longer needs the outcome of c.
func (c *Call) end() {
	// The timer may have left with its slot during the call. If the slot has also returned, the key
	// has another call.
	if c.task.calls[c.Key] == c {
		delete(c.task.calls, c.Key)
	}

	c.hasEnded = true
	if c.hasReturned {
		c.task.backlog.release(c.root)
	}
}

// startCall gives a place to the first timer of t's backlog.
func (t *task) startCall() *Call {
	w := t.backlog.takeFirst()
	row := tables.Row{Table: t.table, Key: w.key, Value: w.value}
	c := &Call{Row: row, task: t, root: w.root(), sinceUs: w.sinceUs}
	c.item = &dueItem{Item: Item{w.dueUs, row}, call: c}
	t.calls[w.key] = c

	c.WasInterrupted = t.interrupted[w.key]
	delete(t.interrupted, w.key)
	return c
}

// StartCall returns the next call, or nil if none may start now.
func (q *Queue) StartCall() *Call {
	if q.isAfterFailover { // the call could be one that has killed the former primary
		return nil
	}

	for _, t := range q.tasks {
		if t.backlog.mayStart() {
			return t.startCall()
		}
	}
	return nil
}

// FinishCall ends the attempt of c. The task's timer then fires with outcome. A nil outcome means
// that the timer needs no attempt, unless its row changes. Further calls and timers may then start.
func (q *Queue) FinishCall(c *Call, outcome *tables.TaskOutcome) {
	isCurrent := c.task.calls[c.Key] == c
	if !isCurrent || outcome == nil {
		c.end()
		return
	}

	c.outcome = outcome
	q.addToLane(c.item)
}

// MarkReturned records that the function of c has returned, or will not be called. It reports
// whether that has freed a place.
func (q *Queue) MarkReturned(c *Call) bool {
	c.hasReturned = true
	if c.hasEnded {
		c.task.backlog.release(c.root)
	}
	return c.hasEnded
}

// HasCalls reports whether a call has started whose outcome the log still needs.
func (q *Queue) HasCalls() bool {
	for _, t := range q.tasks {
		if len(t.calls) > 0 {
			return true
		}
	}
	return false
}

// removeTask takes the due timer of a task out of the queue.
func (q *Queue) removeTask(t *task, item Item) {
	c := t.calls[item.Key]
	switch {
	case c == nil:
		t.backlog.remove(item)
	case c.outcome == nil: // FinishCall drops the outcome
		delete(t.calls, item.Key)
	default:
		q.removeDue(c.item)
	}
}

// taskOf returns nil unless table has the timers of a task.
func (q *Queue) taskOf(table string) *task {
	for _, t := range q.tasks {
		if t.table == table {
			return t
		}
	}
	return nil
}

// MarkFailover records that this primary has replaced one that failed before timeUs. It must
// precede Advance.
//
// No log entry records the start of a call. So each task that the former primary may have been
// calling counts one failed attempt, before any call starts. Otherwise a function that kills its
// process would kill each successor at once, and never back off.
func (q *Queue) MarkFailover(timeUs int64) {
	q.isAfterFailover = true
	q.failoverUs = timeUs
}

var errInterrupted = status.Error(codes.Unavailable,
	"understudy: the primary has failed, and may have been running this task")

// failInterrupted implements MarkFailover. It does nothing until the backlogs have all the timers
// that were due before the failover.
func (q *Queue) failInterrupted() {
	if !q.isAfterFailover {
		return
	}
	if first, ok := q.future.Min(); ok && first.DueUs < q.failoverUs {
		return
	}
	q.isAfterFailover = false

	// The turns of the roots were lost with the former primary. With a limit of 1, for example, its
	// call may have been the first of any root. So a small limit does not bound the number.
	outcome := &tables.TaskOutcome{Err: errInterrupted}
	for _, t := range q.tasks {
		t.interrupted = map[string]bool{}
		for range max(t.backlog.limit, defaultTaskLimit) {
			if !t.backlog.isFirstWithin(t.backlog.limit) {
				break
			}
			c := t.startCall()
			t.interrupted[c.Key] = true
			q.MarkReturned(c)
			q.FinishCall(c, outcome)
		}
	}
}

// Hasten makes the timer of a task due at nowUs. It returns false if the timer is due already, or
// if row is outdated. The row does not change, so Hasten neither disturbs nor grants attempts.
func (q *Queue) Hasten(row tables.Row, nowUs int64) bool {
	t := q.taskOf(row.Table)
	if t == nil || q.isAfterFailover { // failInterrupted would fail the timer without a call
		return false
	}

	item, ok := q.future.Delete(newItem(row, tables.DecodeTimer(row.Value)))
	if ok {
		t.backlog.add(item, min(item.DueUs, nowUs))
	}
	return ok
}

// IsRunning reports whether the task whose timer is in row has a call that has not finished.
func (q *Queue) IsRunning(row tables.Row) bool {
	t := q.taskOf(row.Table)
	if t == nil {
		return false
	}
	c := t.calls[row.Key]
	return c != nil && c.outcome == nil
}

// TaskStatus describes the operations of one declared task.
type TaskStatus struct {
	Name     string
	Waiting  int           // are due, and wait for a place
	Running  int           // hold a place; see Call
	Retrying int           // are pending and have failed, whether they sleep, wait or run
	Dead     int           // dead letters
	Lag      time.Duration // since the oldest was due that waits for a place or for its keys

	// The queue sees no errors, so its owner sets these fields.
	LastError    string
	LastErrorKey string
	LastErrorAt  time.Time
	HasErrorText bool

	NextRetryAt time.Time
}

// maxRetrySearch limits the timers that a status examines for the next retry of a task.
const maxRetrySearch = 1000

// nextRetry returns when the first delay of a failed operation of t ends, or the zero time.
func (q *Queue) nextRetry(t *task) (at time.Time) {
	first, ok := q.future.Min()
	if !ok || t.Retrying == 0 {
		return at
	}

	examined := 0
	q.future.Ascend(first, func(item Item) bool {
		if q.taskOf(item.Table) == t && tables.DecodeTimer(item.Value).GetAttempts() > 0 {
			at = time.UnixMicro(item.DueUs).UTC()
		}
		examined++
		return at.IsZero() && examined < maxRetrySearch
	})
	return at
}

// Tasks describes each declared task at nowUs, in the order of their names.
func (q *Queue) Tasks(nowUs int64) (all []TaskStatus) {
	for _, t := range q.tasks {
		oldestUs := min(nowUs, t.backlog.oldest())
		for _, c := range t.calls {
			if c.outcome != nil {
				oldestUs = min(oldestUs, c.sinceUs)
			}
		}

		all = append(all, TaskStatus{
			Name: t.name, Waiting: t.backlog.byAge.Len(), Running: t.backlog.taken, Retrying: t.Retrying, Dead: t.Dead,
			Lag: time.UnixMicro(nowUs).Sub(time.UnixMicro(oldestUs)), NextRetryAt: q.nextRetry(t),
		})
	}
	return all
}

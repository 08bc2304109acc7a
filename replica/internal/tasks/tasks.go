// Package tasks decides when the primary calls the function of a task. It starts no goroutine and
// reads no clock; package fire does both.
//
// A pending task has a timer, which takes a detour through the [Dispatcher]. When it is due, it
// waits in the task's backlog for one of the task's places. It must not wait in a lane of the
// timers.Queue, because a slow receiver would then delay the timers with the same keys. The queue
// gets the timer only with the outcome of a [Call], and fires it like any other.
//
//	future → backlog → Call → timers.Queue
//
// failover.go has the rules by which a function that kills its process backs off. Names that end in
// Us are in microseconds.
package tasks

import (
	"cmp"
	"math"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/replica/internal/timers"
)

const (
	// defaultLimit is the number of places of a task that has no limit of its own.
	defaultLimit = 100
	// defaultDepth is the number of segments that name an owner, unless the task has another.
	defaultDepth = 1
)

// A Dispatcher is a primary's index of the timers of its tasks. It learns of changes late, so the
// primary must compare a call with its row. It is not safe for concurrent use, and the lock that
// guards it must also guard its queue.
type Dispatcher struct {
	queue  *timers.Queue
	future timers.Tree[timers.Item] // the timers that Advance has not taken
	tasks  []*task                  // in the order of their names

	phase      phase
	failoverUs int64 // the argument of MarkFailover
}

// A task holds the due timers of one declared task.
type task struct {
	name    string
	table   string        // of the timers
	counts  timers.Counts // of all rows in table
	backlog *backlog
	calls   map[string]*Call // by key; an index of the calls that have a timer

	interrupted map[string]bool // the keys that failInterrupted has failed, until their next calls
}

// NewDispatcher returns an empty dispatcher for the tasks in catalog, which hands finished calls to
// queue. limits has, by name, the number of places of each task that does not use the default.
func NewDispatcher(catalog *tables.Catalog, limits map[string]int, queue *timers.Queue) *Dispatcher {
	d := &Dispatcher{queue: queue, future: timers.NewTree(timers.IsEarlier)}
	for _, name := range catalog.TaskNames() {
		table := tables.TimerTable(name)
		depth := cmp.Or(catalog.TaskOf(table).OwnerDepth, defaultDepth)
		limit := cmp.Or(limits[name], defaultLimit)
		d.tasks = append(d.tasks, &task{
			name: name, table: table, backlog: newBacklog(limit, depth), calls: map[string]*Call{},
		})
	}
	return d
}

// taskOf returns nil unless table has the timers of a task.
func (d *Dispatcher) taskOf(table string) *task {
	for _, t := range d.tasks {
		if t.table == table {
			return t
		}
	}
	return nil
}

// HasTable reports whether table has the timers of a task. The changes of such a table belong to d,
// and those of any other to the queue.
func (d *Dispatcher) HasTable(table string) bool { return d.taskOf(table) != nil }

// Apply records the change of a row. HasTable must be true of its table.
func (d *Dispatcher) Apply(c tables.Change) {
	t := d.taskOf(c.Table)

	old := tables.DecodeTimer(c.Old)
	t.counts.Add(old, -1)
	if old != nil && !old.GetDead() {
		d.remove(t, timers.NewItem(tables.Row{Table: c.Table, Key: c.Key, Value: c.Old}, old))
	}

	timer := tables.DecodeTimer(c.Value)
	t.counts.Add(timer, 1)
	if timer != nil && !timer.GetDead() {
		d.future.Set(timers.NewItem(c.Row, timer))
	}
}

// remove forgets a timer of t, in whichever stage it is.
func (d *Dispatcher) remove(t *task, item timers.Item) {
	if _, ok := d.future.Delete(item); ok {
		return
	}
	if c := t.calls[item.Key]; c != nil {
		c.cancel()
		return
	}
	t.backlog.remove(item)
}

// Next returns the time of the earliest timer that Advance has not taken, or MaxInt64.
func (d *Dispatcher) Next() (dueUs int64) {
	if first, ok := d.future.Min(); ok {
		return first.DueUs
	}
	return math.MaxInt64
}

// Advance moves up to limit timers that are due at nowUs to their backlogs, so that StartCall
// returns them. The caller must have seen that the primary can write.
//
// If needsChanges is set, the caller must apply the latest changes, and call Advance again without
// sleeping.
func (d *Dispatcher) Advance(nowUs int64, limit int) (needsChanges bool) {
	if d.phase == awaitingRows {
		d.phase = collecting
		return true
	}

	d.failInterrupted()
	for range limit {
		if d.future.Len() == 0 || d.Next() > nowUs {
			break
		}
		item, _ := d.future.PopMin()
		d.taskOf(item.Table).backlog.add(item, item.DueUs)
		d.failInterrupted()
	}
	return false
}

// Hasten makes the timer of a task due at nowUs. It returns false if the timer is due already, or
// if row is outdated. The row does not change, so Hasten neither disturbs nor grants attempts.
func (d *Dispatcher) Hasten(row tables.Row, nowUs int64) bool {
	t := d.taskOf(row.Table)
	if t == nil || d.phase != dispatching { // failInterrupted would fail the timer without a call
		return false
	}

	item, ok := d.future.Delete(timers.NewItem(row, tables.DecodeTimer(row.Value)))
	if ok {
		t.backlog.add(item, min(item.DueUs, nowUs))
	}
	return ok
}

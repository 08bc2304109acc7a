package tasks

import (
	"github.com/understudy-rpc/understudy/internal/tables"
)

// A Call is the permission to call the function of a task. The caller must pass it to FinishCall
// and to MarkReturned, in either order.
//
// A call holds a place until the function has returned and the timer has left. The limit thus also
// bounds the results that wait for their keys, and the functions that ignore the end of their
// attempts, which would otherwise pile up with their connections.
type Call struct {
	tables.Row // of the task's timer

	// WasInterrupted is set if this primary has failed the previous attempt. The caller must then
	// wait as [SpareWait] says, before it calls the function.
	WasInterrupted bool

	state    callState
	task     *task
	owner    owner
	sinceUs  int64  // when the timer began to wait
	withdraw func() // takes the timer out of the queue; valid in the states overrun and submitted
}

// A callState says where the function and the timer of a Call are. MarkReturned moves a call down,
// FinishCall to the middle column, and dropTimer from any column to the last.
//
//	running  →  overrun    →  abandoned
//	   ↓           ↓              ↓
//	returned →  submitted  →  released
type callState uint8

const (
	running   callState = iota // the function runs, and the timer waits for its outcome
	returned                   // the function has returned, and FinishCall is about to follow
	overrun                    // the queue has the timer, but the function ignores its timeout
	submitted                  // the queue has the timer, and the function has returned
	abandoned                  // the timer has left, but the function still runs
	released                   // the call has given up its place
)

// needsOutcome reports whether the timer of c waits for FinishCall.
func (c *Call) needsOutcome() bool { return c.state == running || c.state == returned }

// isQueued reports whether the queue has the timer of c.
func (c *Call) isQueued() bool { return c.state == overrun || c.state == submitted }

// StartCall returns the next call, or nil if none may start now.
func (d *Dispatcher) StartCall() *Call {
	if d.phase != dispatching { // the call could be one that has killed the former primary
		return nil
	}

	for _, t := range d.tasks {
		if t.backlog.mayStart() {
			return t.startCall()
		}
	}
	return nil
}

// startCall gives a place to the first timer of t's backlog.
func (t *task) startCall() *Call {
	w := t.backlog.takeFirst()
	row := tables.Row{Table: t.table, Key: w.key, Value: w.value}
	c := &Call{Row: row, state: running, task: t, owner: w.owner(), sinceUs: w.sinceUs}
	t.calls[w.key] = c

	c.WasInterrupted = t.interrupted[w.key]
	delete(t.interrupted, w.key)
	return c
}

// MarkReturned records that the function of c has returned, or will not be called. It reports
// whether that has freed a place.
func (d *Dispatcher) MarkReturned(c *Call) bool {
	switch c.state {
	case running:
		c.state = returned
	case overrun:
		c.state = submitted
	case abandoned:
		c.release()
	}
	return c.state == released
}

// FinishCall ends the attempt of c, and hands the task's timer to the queue, which fires it with
// outcome. A nil outcome means that the timer needs no attempt, unless its row changes. Further
// calls and timers may then start.
func (d *Dispatcher) FinishCall(c *Call, outcome *tables.TaskOutcome) {
	// The timer may have left with its slot during the call. If the slot has also returned, the key
	// has another call, which must not get this outcome.
	if !c.needsOutcome() {
		return
	}
	if outcome == nil {
		c.dropTimer()
		return
	}

	if c.state == running {
		c.state = overrun
	} else {
		c.state = submitted
	}
	c.withdraw = d.queue.Submit(c.Row, outcome, c.dropTimer)
}

// cancel records that the row of c has changed, so that its timer must not fire.
func (c *Call) cancel() {
	if c.isQueued() {
		c.withdraw() // the queue calls dropTimer
	} else {
		c.dropTimer()
	}
}

// dropTimer records that the timer of c has fired, or needs no outcome any longer.
func (c *Call) dropTimer() {
	delete(c.task.calls, c.Key)
	switch c.state {
	case running, overrun:
		c.state = abandoned
	case returned, submitted:
		c.release()
	}
}

func (c *Call) release() {
	c.state = released
	c.task.backlog.release(c.owner)
}

// HasCalls reports whether a call has started whose outcome the log still needs.
func (d *Dispatcher) HasCalls() bool {
	for _, t := range d.tasks {
		if len(t.calls) > 0 {
			return true
		}
	}
	return false
}

// IsRunning reports whether the task whose timer is in row has a call that has not finished.
func (d *Dispatcher) IsRunning(row tables.Row) bool {
	t := d.taskOf(row.Table)
	if t == nil {
		return false
	}
	c := t.calls[row.Key]
	return c != nil && c.needsOutcome()
}

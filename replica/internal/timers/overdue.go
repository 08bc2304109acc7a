package timers

import "github.com/understudy-rpc/understudy/internal/tables"

// Overdue counts the timers whose time has passed, among those that a primary cannot fire. A dead
// letter counts from the time of its last failure. Overdue is not safe for concurrent use.
type Overdue struct {
	future Tree[Item] // the timers that Count has not found to be due
	due    int        // the number of the others
}

// NewOverdue returns an Overdue without timers.
func NewOverdue() *Overdue { return &Overdue{future: NewTree(IsEarlier)} }

// Apply records the change of a timer's row. c.Old is empty for a new timer, and c.Value for a
// deleted one. An old timer that o.future lacks has been counted in o.due. A new one always enters
// o.future, even if its time has passed, and the next Count moves it.
func (o *Overdue) Apply(c tables.Change) {
	if old := tables.DecodeTimer(c.Old); old != nil {
		item := Item{old.GetDueUs(), tables.Row{Table: c.Table, Key: c.Key}}
		if _, wasFuture := o.future.Delete(item); !wasFuture {
			o.due--
		}
	}
	if t := tables.DecodeTimer(c.Value); t != nil {
		o.future.Set(Item{t.GetDueUs(), tables.Row{Table: c.Table, Key: c.Key}})
	}
}

// Count returns the number of timers that are due at nowUs, or were at an earlier call. It visits
// each timer only once.
func (o *Overdue) Count(nowUs int64) int {
	for firstDueUs(o.future) <= nowUs { // MaxInt64 if o.future is empty
		o.future.PopMin()
		o.due++
	}
	return o.due
}

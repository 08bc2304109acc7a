package timers

import (
	"container/list"

	"github.com/understudy-rpc/understudy/internal/tables"
)

// The timer of a task takes a detour through the Queue. When it is due, it waits in the task's
// runPool, and not in a lane, because a slow receiver must not delay the timers with the same keys.
// It joins its lane only with the outcome of a Run.
//
//	future → runPool.waiting → Run → lane → Attempt

// maxRuns limits the runs of one task. A run counts until its timer has fired, so the limit also
// bounds the memory of the results that wait for their keys.
const maxRuns = 2000

// A runPool holds the due timers of one task.
type runPool struct {
	table   string    // of the timers
	waiting list.List // of *Run, in the order in which they became due
	started int
}

// A Run is the permission to call the function of a task. Its owner must pass it to FinishRun.
type Run struct {
	tables.Row // of the task's timer

	item    *dueItem
	pool    *runPool
	element *list.Element       // in pool.waiting; nil once the run has started
	outcome *tables.TaskOutcome // nil until the run has finished
}

// addRun makes the due timer of a task wait for its run.
func (q *Queue) addRun(d *dueItem) {
	p := q.findRunPool(d.Table)
	d.run = &Run{Row: d.Row, item: d, pool: p}
	d.run.element = p.waiting.PushBack(d.run)
	q.due.Set(d)
}

func (q *Queue) findRunPool(table string) *runPool {
	for _, p := range q.runPools {
		if p.table == table {
			return p
		}
	}
	p := &runPool{table: table}
	q.runPools = append(q.runPools, p)
	return p
}

// StartRun returns the next run, or nil if none may start now.
func (q *Queue) StartRun() *Run {
	for _, p := range q.runPools {
		if p.waiting.Len() == 0 || p.started >= maxRuns {
			continue
		}

		r := p.waiting.Remove(p.waiting.Front()).(*Run)
		r.element = nil
		p.started++

		// A timer is not late while its task is running.
		q.due.Delete(r.item)
		q.inRun.Set(r.item)
		return r
	}
	return nil
}

// FinishRun ends a run. The task's timer then fires with outcome. A nil outcome means that the
// timer needs no attempt, unless its row changes. Further runs and timers may then start.
func (q *Queue) FinishRun(r *Run, outcome *tables.TaskOutcome) {
	// The timer may have left with its slot during the run. If the slot has also returned, an equal
	// item has a run of its own.
	current, _ := q.inRun.Get(r.item)
	isCurrent := current == r.item
	if isCurrent {
		q.inRun.Delete(r.item)
	}

	if !isCurrent || outcome == nil {
		r.pool.started--
		return
	}
	r.outcome = outcome
	q.addToLane(r.item)
}

package timers

import (
	"fmt"
	"math"
	"testing"

	"github.com/understudy-rpc/understudy/internal/tables"
)

func newTaskQueue() *Queue {
	catalog := tables.NewCatalog()
	catalog.AddTask(&tables.Task{Name: "task"})
	return NewQueue(catalog)
}

func TestTaskJoinsItsLaneOnlyAfterItsRun(t *testing.T) {
	q := newTaskQueue()
	addDue(q, timerRow("task", "first", "k", 1), timerRow("timer", "second", "k", 2))
	run := q.StartRun()
	timers := startAll(q)
	wantKeys(t, timers, "second")

	outcome := new(tables.TaskOutcome)
	q.FinishRun(run, outcome)
	wantKeys(t, startAll(q))
	q.Finish(timers[0], Done)

	// The outcome survives attempts that order no entry, so the task does not run again.
	for _, o := range []Outcome{KeysHeld, Retry, Done} {
		a := q.Start()
		if a.TaskOutcome() != outcome || q.StartRun() != nil {
			t.Fatalf("before the outcome %d, the result of the run is lost", o)
		}
		q.Finish(a, o)
	}
}

// A slot moves away in each stage of a task, and returns. A leaked place in the pool would
// eventually stop the task for good.
func TestRemovedTaskFreesItsPlace(t *testing.T) {
	row := timerRow("task", "k", "k", 1)
	outcome := new(tables.TaskOutcome)
	for stage, leave := range map[string]func(*Queue){
		"waiting": func(q *Queue) { q.Apply(deletion(row)) },
		"without an outcome": func(q *Queue) {
			q.FinishRun(q.StartRun(), nil)
			q.Apply(deletion(row))
		},
		"running": func(q *Queue) {
			run := q.StartRun()
			q.Apply(deletion(row))
			q.FinishRun(run, outcome)
		},
		"running twice": func(q *Queue) {
			old := q.StartRun()
			q.Apply(deletion(row))
			addDue(q, row)
			current := q.StartRun()
			q.FinishRun(old, new(tables.TaskOutcome))
			q.FinishRun(current, outcome)

			a := q.Start()
			if a.TaskOutcome() != outcome {
				t.Error("the timer fires with the outcome of the earlier run")
			}
			q.Finish(a, Done)
		},
		"in a lane": func(q *Queue) {
			q.FinishRun(q.StartRun(), outcome)
			q.Apply(deletion(row))
		},
		"firing": func(q *Queue) {
			q.FinishRun(q.StartRun(), outcome)
			a := q.Start()
			q.Apply(deletion(row))
			q.Finish(a, Done)
		},
	} {
		q := newTaskQueue()
		addDue(q, row)
		leave(q)
		if q.Start() != nil || q.StartRun() != nil || q.Oldest() != math.MaxInt64 {
			t.Errorf("%s: the task remains", stage)
		}

		for i := range maxRuns + 1 {
			addDue(q, timerRow("task", fmt.Sprint(i), "k", 1))
		}
		started := 0
		for q.StartRun() != nil {
			started++
		}
		if started != maxRuns {
			t.Errorf("%s: %d runs have started, want %d", stage, started, maxRuns)
		}
	}
}

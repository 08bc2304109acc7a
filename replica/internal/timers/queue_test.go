package timers

import (
	"fmt"
	"math"
	"slices"
	"testing"

	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func newEmptyQueue() *Queue { return NewQueue(tables.New(tables.NewCatalog()), WindowLimits{}) }

// timerRow returns the row of a timer whose handler holds one key.
func timerRow(name, key, held string, dueUs int64) tables.Row {
	timer := &pb.Timer{DueUs: dueUs, Keys: [][]byte{[]byte(held)}}
	return tables.Row{Table: tables.TimerTable(name), Key: key, Value: tables.EncodeTimer(timer)}
}

func deletion(r tables.Row) tables.Change {
	return tables.Change{Row: tables.Row{Table: r.Table, Key: r.Key}, Old: r.Value}
}

func addDue(q *Queue, rows ...tables.Row) {
	for _, r := range rows {
		q.Apply(tables.Change{Row: r})
	}
	q.Advance(math.MaxInt32, len(rows))
}

// startAll starts and orders every attempt that q allows.
func startAll(q *Queue) (started []*Attempt) {
	for a := q.Start(); a != nil; a = q.Start() {
		q.MarkOrdered(a)
		started = append(started, a)
	}
	return started
}

func wantKeys(t *testing.T, attempts []*Attempt, want ...string) {
	t.Helper()
	var got []string
	for _, a := range attempts {
		got = append(got, a.Key)
	}
	if !slices.Equal(got, want) {
		t.Fatalf("started %.10q, want %q", got, want)
	}
}

func distinctRows(name string, n int) (rows []tables.Row) {
	for i := range n {
		key := fmt.Sprint(name, i)
		rows = append(rows, timerRow(name, key, key, int64(i)))
	}
	return rows
}

func TestFullPoolDelaysOnlyItsDeclarationAndItsKeys(t *testing.T) {
	q := newEmptyQueue()
	slow := distinctRows("slow", maxFiring+2)
	addDue(q, slow...)
	running := startAll(q)
	if len(running) != maxFiring {
		t.Fatalf("started %d timers, want %d", len(running), maxFiring)
	}
	waiting := slow[maxFiring]
	addDue(q, timerRow("quick", "free", "free", 5000), timerRow("quick", "behind", waiting.Key, 5000))
	wantKeys(t, startAll(q), "free")
	q.Apply(deletion(waiting))
	wantKeys(t, startAll(q), "behind")
	q.Finish(running[0], Done)
	wantKeys(t, startAll(q), slow[maxFiring+1].Key)
}

func TestTimersThatWaitForKeysDelayNoneWhoseKeysAreFree(t *testing.T) {
	q := newEmptyQueue()
	addDue(q, distinctRows("a", 2*maxFiring+1)...)
	waiting := 0
	for a := q.Start(); a != nil; a = q.Start() {
		if a.WaitsForKeys {
			waiting++
		} else {
			q.Finish(a, KeysHeld)
		}
	}
	if waiting != maxFiring {
		t.Errorf("%d attempts wait for their keys, want %d", waiting, maxFiring)
	}
	addDue(q, timerRow("a", "free", "free", 5000))
	wantKeys(t, startAll(q), "free")
}

func TestFewTimersOfADeclarationCompeteForProcessors(t *testing.T) {
	q := newEmptyQueue()
	addDue(q, distinctRows("a", 2*maxStarting)...)
	var started []*Attempt
	for a := q.Start(); a != nil; a = q.Start() {
		started = append(started, a)
	}
	if len(started) != maxStarting || !q.MarkOrdered(started[0]) {
		t.Errorf("started %d timers, want %d, and another once one is ordered", len(started), maxStarting)
	}
}

func TestLaneKeepsItsOrderAndATimerThatIsSetAgain(t *testing.T) {
	q := newEmptyQueue()
	first := timerRow("b", "first", "k", 1)
	addDue(q, timerRow("a", "second", "k", 2), first)
	fire := func(key string, o Outcome, meanwhile func()) {
		t.Helper()
		started := startAll(q)
		wantKeys(t, started, key)
		meanwhile()
		q.Finish(started[0], o)
	}
	fire("first", Retry, func() {})
	fire("first", KeysHeld, func() {})
	fire("first", Done, func() {
		q.Apply(deletion(first))
		addDue(q, first)
	})
	fire("second", Done, func() {})
	fire("first", Done, func() {})
	if len(q.lanes) > 0 || q.Oldest() != math.MaxInt64 {
		t.Errorf("%d lanes remain, with an item at %d", len(q.lanes), q.Oldest())
	}
}

// Every timer is set, becomes due, and is then fired or canceled while the others are waiting.
func TestCostPerTimerIsLogarithmic(t *testing.T) {
	for _, keys := range []int{1, math.MaxInt} {
		measure := func(n int) (comparisons, allocations float64) {
			var rows []tables.Row
			for i := range n {
				rows = append(rows, timerRow("a", fmt.Sprint(i), fmt.Sprint(i%keys), int64(i)))
			}
			allocations = testing.AllocsPerRun(1, func() {
				comparisons = 0
				q := newQueue(tables.New(tables.NewCatalog()), WindowLimits{}, func(a, b Item) bool {
					comparisons++
					return IsEarlier(a, b)
				})
				addDue(q, rows...)
				for i := range n / 2 {
					q.Apply(deletion(rows[n-1-i]))
					a := q.Start()
					q.Finish(a, Done)
					q.Apply(deletion(a.Row))
				}
				if q.Counts().Pending != 0 {
					t.Errorf("%d timers remain", q.Counts().Pending)
				}
			})
			return comparisons / float64(n), allocations / float64(n)
		}
		comparisons, allocations := measure(1000)
		moreComparisons, moreAllocations := measure(4000)
		if moreComparisons > 1.5*comparisons || moreAllocations > 1.1*allocations {
			t.Errorf("with %d keys, 4 times the timers raise the comparisons per timer from %.1f to %.1f, "+
				"and the allocations from %.1f to %.1f",
				keys, comparisons, moreComparisons, allocations, moreAllocations)
		}
	}
}

func TestCountsFollowATimerUntilItIsADeadLetter(t *testing.T) {
	q := newEmptyQueue()
	row := timerRow("a", "k", "k", 0)
	q.Apply(tables.Change{Row: row})

	timer := tables.DecodeTimer(row.Value)
	for attempts := 1; !timer.GetDead(); attempts++ {
		old := row.Value
		Fail(timer, 0, timer.GetDueUs(), true)
		row.Value = tables.EncodeTimer(timer)
		q.Apply(tables.Change{Row: row, Old: old})

		want := Counts{Pending: 1, Retrying: 1}
		if timer.GetDead() {
			want = Counts{Dead: 1}
		} else if attempts >= minFailingAttempts {
			want.Failing = 1
		}
		if q.Counts() != want {
			t.Errorf("after %d attempts, the counts are %+v, want %+v", attempts, q.Counts(), want)
		}
	}

	q.Apply(deletion(row))
	if q.Counts() != (Counts{}) {
		t.Errorf("without rows, the counts are %+v", q.Counts())
	}
}

func TestRetriesAreSpreadOverOneMoreDelay(t *testing.T) {
	const nowUs = 1e15
	for name, tc := range map[string]struct {
		change  func(*pb.Timer)
		delayUs int64
	}{
		"after a failure":        {func(*pb.Timer) {}, 32e6},
		"without a time of Set":  {func(timer *pb.Timer) { timer.SetUs = 0 }, 32e6},
		"postponed by the quota": {func(timer *pb.Timer) { Postpone(timer, nowUs) }, 10e6},
	} {
		timer := &pb.Timer{Attempts: 5}
		Fail(timer, 0, nowUs, true)
		tc.change(timer)

		var quarters [4]int
		for i := range 400 {
			q := newEmptyQueue()
			row := tables.Row{Table: tables.TimerTable("a"), Key: fmt.Sprint(i), Value: tables.EncodeTimer(timer)}
			q.Apply(tables.Change{Row: row})

			lateUs := q.Next() - timer.GetDueUs()
			if lateUs < 0 || lateUs >= tc.delayUs {
				t.Fatalf("%s: a retry fires %d µs after its time, want less than %d", name, lateUs, tc.delayUs)
			}
			quarters[4*lateUs/tc.delayUs]++

			q.Apply(deletion(row))
			if q.Next() != math.MaxInt64 {
				t.Fatalf("%s: a canceled retry is still in the queue", name)
			}
		}

		if slices.Min(quarters[:]) < 70 {
			t.Errorf("%s: the quarters of the delay have %d retries, want about 100 each", name, quarters)
		}
	}
}

func TestSubmittedTimerLeavesOnce(t *testing.T) {
	for name, leave := range map[string]func(q *Queue, withdraw func()){
		"withdrawn": func(_ *Queue, withdraw func()) { withdraw() },
		"withdrawn while it fires": func(q *Queue, withdraw func()) {
			a := q.Start()
			withdraw()
			q.Finish(a, Done)
		},
		"fired at the second attempt": func(q *Queue, withdraw func()) {
			q.Finish(q.Start(), Retry)
			q.Finish(q.Start(), Done)
			withdraw()
		},
	} {
		q := newEmptyQueue()
		departures := 0
		leave(q, q.Submit(timerRow("a", "k", "k", 1), new(tables.TaskOutcome), func() { departures++ }))
		if departures != 1 || len(q.lanes) > 0 {
			t.Errorf("%s: the timer has left %d times, and %d lanes remain", name, departures, len(q.lanes))
		}
	}
}

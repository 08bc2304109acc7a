package tasks

import (
	"fmt"
	"math"
	"runtime"
	"slices"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/timers"
)

// newDispatcher returns a dispatcher with one task. A limit of 0 selects the default.
func newDispatcher(limit int) *Dispatcher { return newDispatcherWithDepth(limit, 0) }

func newDispatcherWithDepth(limit, depth int) *Dispatcher {
	catalog := tables.NewCatalog()
	catalog.AddTask(&tables.Task{Name: "task", OwnerDepth: depth})
	queue := timers.NewQueue(tables.New(catalog), timers.WindowLimits{})
	return NewDispatcher(catalog, map[string]int{"task": limit}, queue)
}

// timerRow returns the row of a timer whose handler holds one key.
func timerRow(name, key, held string, dueUs int64) tables.Row {
	timer := &pb.Timer{DueUs: dueUs, Keys: [][]byte{[]byte(held)}}
	return tables.Row{Table: tables.TimerTable(name), Key: key, Value: tables.EncodeTimer(timer)}
}

func deletion(r tables.Row) tables.Change {
	return tables.Change{Row: tables.Row{Table: r.Table, Key: r.Key}, Old: r.Value}
}

func addDue(d *Dispatcher, rows ...tables.Row) {
	for _, r := range rows {
		d.Apply(tables.Change{Row: r})
	}
	d.Advance(math.MaxInt32, len(rows))
}

// startAll starts and orders every attempt that the queue of d allows.
func startAll(d *Dispatcher) (started []*timers.Attempt) {
	for a := d.queue.Start(); a != nil; a = d.queue.Start() {
		d.queue.MarkOrdered(a)
		started = append(started, a)
	}
	return started
}

// taskRows returns n timers of the task. keyFormat makes a key from the number of each.
func taskRows(keyFormat string, n int, dueUs int64) (rows []tables.Row) {
	for i := range n {
		key := fmt.Sprintf(keyFormat, i)
		rows = append(rows, timerRow("task", key, key, dueUs))
	}
	return rows
}

func startCalls(d *Dispatcher) (started []*Call) {
	for c := d.StartCall(); c != nil; c = d.StartCall() {
		started = append(started, c)
	}
	return started
}

// finish ends a call whose function has returned.
func finish(d *Dispatcher, c *Call, outcome *tables.TaskOutcome) {
	d.MarkReturned(c)
	d.FinishCall(c, outcome)
}

func TestTaskJoinsItsLaneOnlyAfterItsCall(t *testing.T) {
	d := newDispatcher(0)
	addDue(d, timerRow("task", "first", "k", 1))
	d.queue.Apply(tables.Change{Row: timerRow("timer", "second", "k", 2)})
	d.queue.Advance(2, 1)
	call := d.StartCall()
	firing := startAll(d)
	if len(firing) != 1 || firing[0].Key != "second" {
		t.Fatalf("started %+v, want only the timer that belongs to no task", firing)
	}

	outcome := new(tables.TaskOutcome)
	finish(d, call, outcome)
	if a := d.queue.Start(); a != nil {
		t.Fatalf("%s fires beside a timer with the same keys", a.Key)
	}
	d.queue.Finish(firing[0], timers.Done)

	// The outcome survives attempts that order no entry, so the task is not called again.
	for _, o := range []timers.Outcome{timers.KeysHeld, timers.Retry, timers.Done} {
		a := d.queue.Start()
		if a.TaskOutcome() != outcome || d.StartCall() != nil {
			t.Fatalf("before the outcome %d, the result of the call is lost", o)
		}
		d.queue.Finish(a, o)
	}
}

// A slot moves away in each stage of a task, and returns. A leaked place would eventually stop the
// task for good.
func TestRemovedTaskFreesItsPlace(t *testing.T) {
	row := timerRow("task", "k", "k", 1)
	outcome := new(tables.TaskOutcome)
	for stage, leave := range map[string]func(*Dispatcher){
		"waiting": func(d *Dispatcher) { d.Apply(deletion(row)) },
		"without an outcome": func(d *Dispatcher) {
			finish(d, d.StartCall(), nil)
			d.Apply(deletion(row))
		},
		"running": func(d *Dispatcher) {
			call := d.StartCall()
			d.Apply(deletion(row))
			finish(d, call, outcome)
		},
		"running twice": func(d *Dispatcher) {
			old := d.StartCall()
			d.Apply(deletion(row))
			addDue(d, row)
			current := d.StartCall()
			finish(d, old, new(tables.TaskOutcome))
			finish(d, current, outcome)

			a := d.queue.Start()
			if a.TaskOutcome() != outcome {
				t.Error("the timer fires with the outcome of the earlier call")
			}
			d.queue.Finish(a, timers.Done)
		},
		"overrun": func(d *Dispatcher) {
			call := d.StartCall()
			d.FinishCall(call, outcome)
			d.Apply(deletion(row))
			d.MarkReturned(call)
		},
		"in a lane": func(d *Dispatcher) {
			finish(d, d.StartCall(), outcome)
			d.Apply(deletion(row))
		},
		"firing": func(d *Dispatcher) {
			finish(d, d.StartCall(), outcome)
			a := d.queue.Start()
			d.Apply(deletion(row))
			d.queue.Finish(a, timers.Done)
		},
	} {
		d := newDispatcher(0)
		addDue(d, row)
		leave(d)
		if err := d.Valid(); err != nil {
			t.Errorf("%s: %v", stage, err)
		}
		if d.queue.Start() != nil || d.StartCall() != nil || d.HasCalls() {
			t.Errorf("%s: the task remains", stage)
		}

		addDue(d, taskRows("%d", defaultLimit+1, 1)...)
		if started := len(startCalls(d)); started != defaultLimit {
			t.Errorf("%s: %d calls have started, want %d", stage, started, defaultLimit)
		}
	}
}

func TestOwnerGetsThreeQuartersOfWhatTheOthersLeave(t *testing.T) {
	for limit, want := range map[int][]int{
		0:           {75, 18, 5, 1, 1, 0},
		1:           {1, 0},
		2:           {1, 1, 0},
		math.MaxInt: {200, 200},
	} {
		d := newDispatcher(limit)
		var got []int
		for owner := range want {
			addDue(d, taskRows(fmt.Sprint(owner, "/%d"), 200, 1)...)
			got = append(got, len(startCalls(d)))
		}
		if !slices.Equal(got, want) {
			t.Errorf("at the limit %d, successive owners get %d places, want %d", limit, got, want)
		}
	}
}

// retryRows is like taskRows for timers whose first attempts have failed.
func retryRows(keyFormat string, n int, dueUs int64) []tables.Row {
	rows := taskRows(keyFormat, n, dueUs)
	for i, row := range rows {
		timer := tables.DecodeTimer(row.Value)
		timer.Attempts = 1
		rows[i].Value = tables.EncodeTimer(timer)
	}
	return rows
}

func TestOwnerWithRetriesLeavesAPlaceForItsNeighbour(t *testing.T) {
	attempts := taskRows("hung/first%d", 200, 1)
	retries := retryRows("hung/retry%d", 200, 1)
	for limit, want := range map[int]int{2: 1, 3: 2, 4: 3, 8: 7, 100: 93} {
		for _, batches := range [][][]tables.Row{{attempts, retries}, {retries, attempts}} {
			d := newDispatcher(limit)
			held := 0
			for _, batch := range batches {
				addDue(d, batch...)
				held += len(startCalls(d))
			}
			if held != want {
				t.Errorf("the owner holds %d of %d places, want %d", held, limit, want)
			}

			addDue(d, taskRows("bakery/%d", 1, 2)...)
			if c := d.StartCall(); c == nil || c.Key != "bakery/0" {
				t.Errorf("at the limit %d, the neighbour does not get the next place", limit)
			}
		}
	}
}

func TestDepthSelectsTheOwner(t *testing.T) {
	for name, c := range map[string]struct {
		depth   int
		formats []string
		want    []int
	}{
		"the default":      {0, []string{"oslo/a/%d", "oslo/b/%d", "rome/a/%d"}, []int{75, 0, 18}},
		"two segments":     {2, []string{"oslo/a/%d", "oslo/b/%d", "rome/a/%d"}, []int{75, 18, 5}},
		"further segments": {2, []string{"oslo/a/x/%d", "oslo/a/y/%d", "oslo/ab/%d"}, []int{75, 0, 18}},
		"as many segments": {2, []string{"oslo/%d"}, []int{100}},
		"fewer segments":   {3, []string{"oslo/%d"}, []int{100}},
	} {
		d := newDispatcherWithDepth(0, c.depth)
		var got []int
		for _, keyFormat := range c.formats {
			addDue(d, taskRows(keyFormat, 200, 1)...)
			got = append(got, len(startCalls(d)))
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("%s: successive batches get %d places, want %d", name, got, c.want)
		}
	}
}

// Each task has an owner of its own, and each that ends is replaced by another of its kind. So
// first attempts and retries are both waiting at all times.
func TestSteadyLoadStarvesNeitherRetriesNorFirstAttempts(t *testing.T) {
	for limit, wantPercent := range map[int]int{1: 50, 2: 50, 20: 25, 100: 25} {
		d := newDispatcher(limit)
		added := 0
		add := func(isRetry bool) {
			added++
			row := taskRows(fmt.Sprint(added, "/%d"), 1, 1)[0]
			if isRetry {
				timer := tables.DecodeTimer(row.Value)
				timer.Attempts = 1
				row.Value = tables.EncodeTimer(timer)
			}
			d.Apply(tables.Change{Row: row})
			d.Advance(math.MaxInt64, 1)
		}
		for range limit + 1 {
			add(false)
			add(true)
		}

		const calls = 2000
		retries := 0
		var running []*Call
		for range calls {
			running = append(running, startCalls(d)...)
			oldest := running[0]
			running = running[1:]

			finish(d, oldest, nil)
			add(oldest.owner.isRetry)
			if oldest.owner.isRetry {
				retries++
			}
		}
		if got := 100 * retries / calls; got < wantPercent-2 || got > wantPercent+2 {
			t.Errorf("at the limit %d, %d %% of the calls are retries, want about %d %%", limit, got, wantPercent)
		}
	}
}

func TestFailoverFailsTheTasksThatMayHaveBeenRunning(t *testing.T) {
	const failoverUs = 100
	retry := timerRow("task", "a/retry", "a/retry", 0)
	retry.Value = tables.EncodeTimer(&pb.Timer{DueUs: 50, SetUs: 50, Attempts: 3})

	for name, c := range map[string]struct {
		limit  int
		rows   []tables.Row
		failed int
		among  string
	}{
		"one owner":   {0, taskRows("a/%03d", 500, 1), 75, "a/074"},
		"many owners": {0, taskRows("%03d", 500, 1), 100, "099"},
		"behind the backlog of another owner": {
			0, slices.Concat(taskRows("a/%d", 500, 1), taskRows("b/%d", 1, 99)), 76, "b/0"},
		"with a limit of 1": {
			1, slices.Concat(taskRows("a/%d", 500, 1), taskRows("b/%d", 9, 99)), 2, "b/0"},
		"a retry beside first attempts": {1, append(taskRows("a/%d", 500, 1), retry), 2, "a/retry"},
		"not those that were due later": {
			0, slices.Concat(taskRows("a/%d", 1, 99), taskRows("b/%d", 9, failoverUs)), 1, "a/0"},
	} {
		d := newDispatcher(c.limit)
		d.MarkFailover(failoverUs)
		for _, row := range c.rows {
			d.Apply(tables.Change{Row: row})
		}

		// The primary takes its backlog in batches, and tries to start calls after each.
		for d.Next() < failoverUs {
			if d.StartCall() != nil {
				t.Fatalf("%s: a call has started before the backlog is known", name)
			}
			d.Advance(2*failoverUs, 7)
		}

		var failed []string
		for _, a := range startAll(d) {
			if a.TaskOutcome().Err != nil {
				failed = append(failed, a.Key)
			}
			d.queue.Finish(a, timers.Done)
		}
		if len(failed) != c.failed || !slices.Contains(failed, c.among) {
			t.Errorf("%s: %d tasks have failed, want %d with %s: %q", name, len(failed), c.failed, c.among, failed)
		}
		if d.Status(0)[0].Running != 0 || d.StartCall() == nil {
			t.Errorf("%s: the other tasks do not start", name)
		}
	}
}

// The end of the log may have started the task, and the first changes may precede its execution.
func TestFailoverWaitsForTheLatestChanges(t *testing.T) {
	const failoverUs = 100
	d := newDispatcher(0)
	d.MarkFailover(failoverUs)
	if needsChanges := d.Advance(failoverUs, 1); !needsChanges {
		t.Fatal("the first Advance does not ask for the changes")
	}

	d.Apply(tables.Change{Row: timerRow("task", "k", "k", 1)})
	if needsChanges := d.Advance(failoverUs, 1); needsChanges {
		t.Fatal("the second Advance asks for the changes again")
	}
	if d.StartCall() != nil || d.queue.Start() == nil {
		t.Error("the task is called, although it may have killed the former primary")
	}
}

func TestInterruptedCallWaitsOnlyForASpareThatMayCome(t *testing.T) {
	for _, c := range []struct {
		since               time.Duration
		hasSpare, isJoining bool
		want                time.Duration
	}{
		{0, true, true, 0},
		{time.Second, false, false, time.Second},
		{3 * time.Second, false, false, 0},
		{3 * time.Second, false, true, 27 * time.Second},
		{time.Minute, false, true, 0},
	} {
		if got := SpareWait(c.since, c.hasSpare, c.isJoining); got != c.want {
			t.Errorf("%+v: the call waits for %v", c, got)
		}
	}
}

// Each task has an owner of its own, which is the most expensive case.
func TestChargeCoversTheHeapOfAPendingTask(t *testing.T) {
	const n = 20_000
	const nowUs = 1_800_000_000_000_000
	liveHeap := func() int {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int(m.HeapAlloc)
	}

	for _, keyFormat := range []string{"%d", "%020d/payout"} {
		catalog := tables.NewCatalog()
		catalog.AddTask(&tables.Task{Name: "task"})
		for _, table := range []string{"task", tables.TimerTable("task")} {
			if err := catalog.AddTable(table, new(pb.Timer).ProtoReflect().Type()); err != nil {
				t.Fatal(err)
			}
		}
		db := tables.New(catalog)
		feed := db.Follow(tables.IsTimerTable)
		d := NewDispatcher(catalog, nil, timers.NewQueue(db, timers.WindowLimits{}))

		before := liveHeap()
		for i := range n {
			key := fmt.Sprintf(keyFormat, i)
			timeUs := nowUs + int64(i)
			timer := &pb.Timer{DueUs: timeUs, SetUs: timeUs, Id: uint64(timeUs), Keys: [][]byte{[]byte(key)}}
			for _, row := range []tables.Row{
				{Table: "task", Key: key, Value: []byte{}},
				{Table: tables.TimerTable("task"), Key: key, Value: tables.EncodeTimer(timer)},
			} {
				if err := db.Apply(row.Writes()); err != nil {
					t.Fatal(err)
				}
			}
		}
		for change := range feed.Take() {
			if d.HasTable(change.Table) {
				d.Apply(change)
			}
		}
		d.Advance(nowUs+n, n)

		heap := liveHeap() - before
		t.Logf("%s: a task has %d bytes of heap, and costs %d", keyFormat, heap/n, db.Footprint()/n)
		if heap > db.Footprint() {
			t.Errorf("%s: the heap exceeds the charge, which has %d bytes for the queue",
				keyFormat, format.TimerOverhead)
		}
		if waiting := d.Status(0)[0].Waiting; waiting != n {
			t.Errorf("%s: %d tasks wait, want %d", keyFormat, waiting, n)
		}
	}
}

package executor

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

// watchDelay is how long a handler can run, at most, before the end of its context frees its keys.
// Watching a context costs more than most handlers do, and those free their keys by returning.
const watchDelay = 5 * time.Millisecond

// runTable tracks the runs that have no entry yet. They are not open turns: no checkpoint holds
// them, and no successor continues them. The zero value is empty, and safe for concurrent use.
type runTable struct {
	outcomeBytes atomic.Int64 // of the outcomes that wait in awaitLogSpace

	mu      sync.Mutex // guards the fields below
	runs    map[*ordinaryRun]runMarks
	isArmed bool // a timer will call watchAll
}

type runMarks struct {
	needsWatch bool
	isPolled   bool // Machine.SlowTurns has seen the run with its keys
}

func (rt *runTable) add(r *ordinaryRun) {
	rt.mu.Lock()
	defer rt.mu.Unlock()
	if rt.runs == nil {
		rt.runs = map[*ordinaryRun]runMarks{}
	}
	rt.runs[r] = runMarks{}
}

func (rt *runTable) remove(r *ordinaryRun) {
	rt.mu.Lock()
	defer rt.mu.Unlock()
	delete(rt.runs, r)
}

func (rt *runTable) count() int {
	rt.mu.Lock()
	defer rt.mu.Unlock()
	return len(rt.runs)
}

// watch makes the end of r's context abandon r, after at most watchDelay.
func (rt *runTable) watch(r *ordinaryRun) {
	rt.mu.Lock()
	defer rt.mu.Unlock()
	rt.runs[r] = runMarks{needsWatch: true}
	if !rt.isArmed { // a timer for each run would cost too much
		rt.isArmed = true
		time.AfterFunc(watchDelay, rt.watchAll)
	}
}

func (rt *runTable) watchAll() {
	var unwatched []*ordinaryRun
	rt.mu.Lock()
	rt.isArmed = false
	for r, marks := range rt.runs {
		if marks.needsWatch {
			marks.needsWatch = false
			rt.runs[r] = marks
			unwatched = append(unwatched, r)
		}
	}
	rt.mu.Unlock()

	for _, r := range unwatched { // without mu, because an interceptor may implement the context
		context.AfterFunc(&r.ctx, r.abandon)
	}
}

// slow returns the runs that held their keys both now and at the previous call, oldest first. It is
// a part of Machine.SlowTurns, which a watchdog calls periodically. A run in understudy.Fetch has
// unlocked its keys, so it blocks nobody, and is omitted. The others are reported as Parked, like a
// turn that waits for a side effect, because they too delay no checkpoint.
func (rt *runTable) slow() (slow []SlowTurn) {
	rt.mu.Lock()
	defer rt.mu.Unlock()

	// A run has no entry of its own, so r.after, the last entry when it began, stands in for one.
	byAge := func(a, b *ordinaryRun) int { return cmp.Compare(a.after, b.after) }
	for _, r := range slices.SortedFunc(maps.Keys(rt.runs), byAge) {
		marks := rt.runs[r]
		hasKeys := !r.fetch.hasFreedKeys()
		if marks.isPolled && hasKeys {
			slow = append(slow,
				SlowTurn{OrderNum: r.after, Method: *r.t.name, Keys: r.t.keys, Parked: true, IsOrdinary: true})
		}
		marks.isPolled = hasKeys
		rt.runs[r] = marks
	}
	return slow
}

// HasUnfinishedWork reports whether a turn is open, or a run of an ordinary handler has yet to get
// its entry.
func (m *Machine) HasUnfinishedWork() bool { return m.runs.count() > 0 || m.HasOpenTurns() }

package executor

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
)

// step is the work that one log entry causes: a handler runs from its request, or from the result
// of a side effect, until it parks or returns.
type step struct {
	orderNum orderstate.OrderNum
	slot     int  // in App.steps
	running  bool // slot is held
	replayed bool // another primary ordered the entry
}

// enterStep waits until no checkpoint is being captured, and prevents one until leaveStep.
func (m *Machine) enterStep(ctx context.Context, method *string) (step, error) {
	slot, err := m.app.steps.acquireRead(ctx, method)
	return step{slot: slot, running: err == nil}, err
}

// leaveStep is idempotent.
func (m *Machine) leaveStep(s *step) {
	if s.running {
		s.running = false
		m.app.steps.endRead(s.slot)
	}
}

// stepSummary is the record of a step, kept until all earlier steps have ended too.
type stepSummary struct {
	orderNum orderstate.OrderNum
	ended    bool
	digest   verify.Digest
	checksum uint64 // verify.NoChecksum unless this replica ordered the entry
	method   *string
}

// summarize completes the digest and the checksum of the running step, if there is one. It verifies
// a replayed step before Executed changes, so a mismatch is known before the state can be served or
// copied.
//
// parked is set if the step ends because the turn parks, rather than because it has finished.
func (t *Turn) summarize(parked bool) stepSummary {
	m := t.m
	out := t.out
	defer out.reset()

	s := stepSummary{orderNum: t.step.orderNum, ended: t.step.running, digest: out.digest,
		method: cmp.Or(out.method, t.name)}
	r := verify.Result{OrderNum: s.orderNum, Method: *s.method, Checksum: t.checksum(parked),
		Failed: out.failed && !out.aborted, Defect: out.defect, Rows: out}
	if t.step.replayed {
		t.noteUnresumed(&r)
	}

	switch {
	case r.Defect != "":
		// A defect is a mismatch whatever the checksum, even at the primary.
		m.Verify(r)
	case !s.ended || m.abandoned.Load():
		// The turn was interrupted, is running again from a checkpoint, or has outlived the
		// incarnation. Its output is not that of the entry, so neither record nor compare it.
	case !t.step.replayed:
		// This replica has ordered the entry, so its checksum is the one that replays must match.
		s.checksum = r.Checksum
	case t.skipped && verify.IsParked(m.Checksums.Get(s.orderNum)):
	// An operator has skipped a handler that completed this step at the primary, and may have
	// crashed in a later one. The outputs are expected to differ.
	default:
		m.Verify(r)
	}

	if s.ended {
		m.app.replayLog.setChecksum(s.orderNum, r.Checksum)
		t.observeStepTime(*s.method, m.app.clock()-t.began)
	}
	return s
}

// observeStepTime adds the duration of a step to the statistics, and to the predictions by which
// later turns of the method are scheduled.
func (t *Turn) observeStepTime(method string, took time.Duration) {
	t.m.turnTime.Add(int64(took))
	t.recordStep(method, took)

	// A primary-only handler runs between the steps, so primaryRun.start measures its cost.
	if t.method != nil && !t.runsAtPrimaryOnly() {
		t.method.cost.Observe(took)
	}

	// The speed decides whether a backup gives a keyed turn its own goroutine. A turn that parks
	// needs one, however short its steps are.
	if t.scope != scopeKeys {
		return
	}
	if t.effects != nil {
		t.method.speed.SetSlow()
	} else {
		t.method.speed.Observe(took)
	}
}

// stepTable tracks the open turns and their steps. Steps begin in log order and end in any order.
type stepTable struct {
	digests   *Digests
	checksums *ChecksumLog
	executed  atomic.Uint64 // every step up to this entry has ended

	mu      sync.Mutex // guards the fields below, and Turn.parking
	changed sync.Cond  // signaled when a step ends or a turn parks
	open    map[orderstate.OrderNum]*Turn
	begun   []stepSummary // the steps after executed, ascending
	leader  *leader       // nil unless this replica has been the primary
	stopped error         // set when the incarnation has ended
}

// parking is the part of a Turn that other goroutines access.
type parking struct {
	parked    bool
	claimed   bool  // the turn's next result is being ordered
	performed bool  // this replica has started one of its side effects
	polled    bool  // SlowTurns has seen it
	stop      error // why the turn will get no further result
}

// wakeup resumes a parked turn with the result of a side effect, or with an error.
type wakeup struct {
	step   step
	result loggedResult
	err    error
}

func (st *stepTable) init(d *Digests, checksums *ChecksumLog) {
	st.digests = d
	st.checksums = checksums
	st.open = map[orderstate.OrderNum]*Turn{}
	st.changed.L = &st.mu
}

// begin opens t and records its first step. A turn from a checkpoint has no running step.
func (st *stepTable) begin(t *Turn) {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.open[t.entry.OrderNum] = t
	if t.step.running {
		st.begun = append(st.begun, stepSummary{orderNum: t.step.orderNum})
	}
}

// finish ends the last step of t, which is nil if the step belongs to no turn.
func (st *stepTable) finish(t *Turn, s stepSummary) {
	st.mu.Lock()
	defer st.mu.Unlock()
	if t != nil {
		delete(st.open, t.entry.OrderNum)
	}
	st.endStep(s)
}

// endStep advances executed over the steps that have ended. The caller must hold st.mu.
func (st *stepTable) endStep(s stepSummary) {
	st.changed.Broadcast()
	if !s.ended { // the turn ran outside a step: it was interrupted, or comes from a checkpoint
		return
	}

	i, _ := slices.BinarySearchFunc(st.begun, s.orderNum, func(s stepSummary, k orderstate.OrderNum) int {
		return cmp.Compare(s.orderNum, k)
	})
	st.begun[i] = s

	// Publish the steps in log order, up to the first that is still running.
	n := 0
	for ; n < len(st.begun) && st.begun[n].ended; n++ {
		s := &st.begun[n]
		if s.checksum != verify.NoChecksum {
			st.checksums.Use(func(l *verify.ChecksumLog) { l.Put(s.orderNum, s.checksum) })
		}
		st.digests.Use(func(sums *verify.Sums) { sums.Record(s.orderNum, s.digest, s.method) })
		st.executed.Store(uint64(s.orderNum))
	}
	st.begun = slices.Delete(st.begun, 0, n)
}

// park ends a step of t. Exactly one wakeup follows.
func (st *stepTable) park(t *Turn, s stepSummary) {
	st.mu.Lock()
	defer st.mu.Unlock()
	t.parking.parked = true
	st.endStep(s)

	// An interruption that arrived while the step was running takes effect now.
	if err := cmp.Or(st.stopped, t.parking.stop); err != nil {
		t.interrupt(err)
	} else {
		t.startEffects(st.leader)
	}
}

// claim waits until turn k is parked, and reserves it for one result. It returns nil if the turn
// will get no further result. A parked turn waits for the result of a side effect. parking.stop is
// set if it was interrupted, and st.stopped if the incarnation has ended.
func (st *stepTable) claim(k orderstate.OrderNum) *Turn {
	st.mu.Lock()
	defer st.mu.Unlock()
	for {
		switch t := st.open[k]; {
		case t == nil || t.parking.stop != nil || st.stopped != nil:
			return nil
		case t.parking.parked && !t.parking.claimed:
			t.parking.claimed = true
			return t
		}
		st.changed.Wait()
	}
}

// unclaim undoes claim. t may be nil.
func (st *stepTable) unclaim(t *Turn) {
	st.mu.Lock()
	defer st.mu.Unlock()
	if t != nil {
		t.parking.claimed = false
		st.changed.Broadcast()
	}
}

// resume begins the step of a result and passes it to t. If it returns false, no turn waits for the
// result and the caller must finish the step.
func (st *stepTable) resume(t *Turn, w wakeup) bool {
	st.mu.Lock()
	defer st.mu.Unlock()
	st.begun = append(st.begun, stepSummary{orderNum: w.step.orderNum})
	if t == nil || !t.parking.parked {
		return false
	}
	t.parking.parked = false
	t.parking.claimed = false
	t.effects.wake <- w
	return true
}

// interrupt fails the pending and future side effects of the open turns that match.
func (st *stepTable) interrupt(err error, match func(*Turn) bool) {
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, t := range st.open {
		if match(t) {
			t.interrupt(err)
		}
	}
	st.changed.Broadcast()
}

func anyTurn(*Turn) bool { return true }

// interrupt makes the turn's side effects fail with err: at once if it is parked, and otherwise
// when it parks. The caller must hold stepTable.mu.
func (t *Turn) interrupt(err error) {
	t.parking.stop = err
	if t.parking.parked {
		t.parking.parked = false
		t.effects.wake <- wakeup{err: err}
	}
}

// stop interrupts all present and future turns.
func (st *stepTable) stop() {
	st.mu.Lock()
	st.stopped = errIncarnationEnded
	st.mu.Unlock()
	st.interrupt(errIncarnationEnded, anyTurn)
}

// await waits until cond, which runs under st.mu, is true. It fails once the incarnation has ended.
func (st *stepTable) await(cond func() bool) error {
	st.mu.Lock()
	defer st.mu.Unlock()
	for st.stopped == nil && !cond() {
		st.changed.Wait()
	}
	return st.stopped
}

// awaitSteps waits until the steps that have begun, up to entry k, have ended.
func (st *stepTable) awaitSteps(k orderstate.OrderNum) error {
	return st.await(func() bool { return len(st.begun) == 0 || st.begun[0].orderNum > k })
}

// contains reports whether an open turn matches.
func (st *stepTable) contains(match func(*Turn) bool) bool {
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, t := range st.open {
		if match(t) {
			return true
		}
	}
	return false
}

// count returns the number of open turns.
func (st *stepTable) count() int {
	st.mu.Lock()
	defer st.mu.Unlock()
	return len(st.open)
}

// isRecovering reports whether this replica only completes the turns of a lost group.
func (st *stepTable) isRecovering() bool {
	st.mu.Lock()
	defer st.mu.Unlock()
	return st.leader != nil && st.leader.recovering
}

// sorted returns the open turns in log order. The caller must hold st.mu.
func (st *stepTable) sorted() []*Turn {
	return slices.SortedFunc(maps.Values(st.open), func(a, b *Turn) int {
		return cmp.Compare(a.entry.OrderNum, b.entry.OrderNum)
	})
}

// HasOpenTurns reports whether any turn is running or parked.
func (m *Machine) HasOpenTurns() bool { return m.steps.contains(anyTurn) }

// ParkedMethod returns the method of the oldest parked turn, or "" if there is none.
func (m *Machine) ParkedMethod() string {
	m.steps.mu.Lock()
	defer m.steps.mu.Unlock()
	for _, t := range m.steps.sorted() {
		if t.parking.parked {
			return *t.name
		}
	}
	return ""
}

// awaitTurns waits until no turn is open. It fails if the machine is stopped.
func (m *Machine) awaitTurns() error {
	return m.steps.await(func() bool { return len(m.steps.open) == 0 })
}

func (t *Turn) locksState() bool { return t.scope == scopeState }

// IsStateLocked reports whether an open turn blocks LockState even while it is parked.
func (m *Machine) IsStateLocked() bool { return m.steps.contains((*Turn).locksState) }

// InterruptState fails the side effects of a turn that blocks LockState. Call it at an entry where
// the primary has captured its state, which proves that the turn had ended there.
func (m *Machine) InterruptState() { m.steps.interrupt(errUnexpectedEffect, (*Turn).locksState) }

// InSideEffect reports whether a turn that blocks LockState has started a side effect here.
func (m *Machine) InSideEffect() bool {
	return m.steps.contains(func(t *Turn) bool { return t.locksState() && t.parking.performed })
}

// SlowTurn describes a turn that has held rows of the tables for a long time.
type SlowTurn struct {
	OrderNum orderstate.OrderNum // of the turn's first entry
	Method   string
	Keys     []string // nil if it holds all keys
	Parked   bool     // it waits for a side effect or nested call
}

// SlowTurns returns the turns that already held their keys at the previous call, oldest first.
// polled marks those that an earlier call has seen.
func (m *Machine) SlowTurns() (slow []SlowTurn) {
	m.steps.mu.Lock()
	defer m.steps.mu.Unlock()
	for _, t := range m.steps.sorted() {
		if t.parking.polled && t.scope == scopeKeys {
			slow = append(slow, SlowTurn{t.entry.OrderNum, *t.name, t.keys, t.parking.parked})
		}
		t.parking.polled = true
	}
	return slow
}

// openCalls returns the seqNums of a session's requests whose turns have yet to end.
func (st *stepTable) openCalls(s orderstate.Session) (calls []orderstate.SeqNum) {
	st.mu.Lock()
	defer st.mu.Unlock()
	for _, t := range st.open {
		if t.entry.Kind == orderstate.Request && t.entry.Session == s {
			calls = append(calls, t.entry.SeqNum)
		}
	}
	return calls
}

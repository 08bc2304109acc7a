package executor

import (
	"maps"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/quota"
)

// This file implements understudy.Wait. A blocked handler continues in a turn that runs the
// handlers of its runtime. If a timeout passes, or a turn outside the runtime changes what a
// condition has read, the primary orders a Resume entry to provide such a turn.
//
// A checkpoint can fall between a write and its Resume entry. It then holds the former values of
// the rows, which the restored handler sees until it blocks. Otherwise a handler that reads before
// it waits would run past its Wait.

// wait is a call of understudy.Wait. Its fields except touched are guarded by the turn.
type wait struct {
	st       *Stream
	cond     func() bool
	timeout  time.Duration // 0 once it has become the deadline
	deadline int64         // in Unix microseconds of the group's time
	met      bool
	timedOut bool

	// With tables, cond is evaluated only if what it may depend on has changed.
	dirty   bool          // the stream's variables may have changed
	watch   *tables.Watch // of the rows that cond has last read; nil before that
	touched atomic.Bool   // a commit has affected watch
}

const noDeadline = math.MaxInt64

// Wait implements turn.Streaming. It commits the handler's writes, and blocks the calling coroutine
// until cond is true, the timeout passes or the call is aborted.
//
// A timeout of 0 means none, and a negative one has already passed.
func (h handler) Wait(timeout time.Duration, cond func() bool) error {
	c := h.commitCurrent()
	if c == nil { // the caller is not a coroutine of a streaming handler
		return errNoTurn
	}

	owner := c.owner.(*Stream)
	w := &wait{st: owner, cond: cond, timeout: timeout, deadline: noDeadline, timedOut: timeout < 0, dirty: true}
	defer w.stop()

	// Normally cond is evaluated at once. But a restore runs all handlers again, oldest first, up
	// to where they were blocked at the checkpoint. cond may depend on a handler that has not
	// restarted yet, so it is evaluated later. The exception is a main coroutine that was blocked
	// beyond this Wait, in Recv or Send: it must get there before newer handlers start.
	isRestoring := owner.resume.active
	hadPassed := isRestoring && owner.resume.pastCondition && c == owner.coroutines[0]
	if !isRestoring || hadPassed {
		w.evaluate()
	}

	// A true condition takes precedence over an abort and a timeout. While c is parked in await,
	// later turns call w.poll, which sets w.met and w.timedOut.
	for !w.met {
		switch {
		case owner.abortErr != nil:
			return owner.abortErr
		case w.timedOut:
			return turn.ErrTimeout
		case !owner.runtime.await(c, w.poll, w):
			// The caller is a goroutine from a go statement, which cannot park.
			return errNoTurn
		case !w.met && owner.isAborted():
			// An abort wakes c without calling w.poll, but cond may have become true as well.
			w.evaluate()
		}
	}
	return nil
}

// now returns the time of the current turn, or 0 outside the log.
func (rt *streamRuntime) now() int64 { return rt.current.entry.Time }

// poll reports whether a streaming handler must return from understudy.Wait: its condition is true,
// its call was aborted, or its timeout has passed. The scheduler calls it in each turn that can run
// the handler, including those of other streams with the same key.
func (w *wait) poll() bool {
	// Near the state quota, a turn may be limited to the handlers of one method, so that no other
	// uses its space. The primary then orders a separate entry to wake this handler.
	if w.needsOwnTurn() {
		return false
	}

	// With tables, the condition can change only with the stream's variables (dirty) or with the
	// rows that it has read. Without tables its reads are unknown, so every poll evaluates it.
	rt := w.st.runtime
	if !rt.hasTables || w.dirty || w.hasStaleReads() {
		w.evaluate()
	}

	// Use the time of the turn's entry, so that all replicas time out in the same turn.
	w.timedOut = w.deadline != noDeadline && w.deadline <= rt.now()
	return w.met || w.st.isAborted() || w.timedOut
}

// hasStaleReads reports whether a row has changed since the condition read it.
func (w *wait) hasStaleReads() bool { return w.touched.Load() && w.watch.IsStale() }

// needsOwnTurn reports whether a handler in understudy.Wait must skip the current turn, and
// continue in a Resume entry that the primary orders for it. That is so if the state quota has
// granted the turn's space to another method. In a full group, a method that adds work could
// otherwise use the reserve of one that finishes work, or the latter be refused in the former's
// turn.
func (w *wait) needsOwnTurn() bool {
	// The primary orders a Resume entry only for changed rows and timeouts. After an abort, or a
	// change of the stream's own variables (dirty), none would come.
	if w.dirty || w.st.isAborted() {
		return false
	}
	rt := w.st.runtime
	return rt.runsOneMethod() && rt.current.stream.Method != w.st.Method
}

// mayWakeOtherClass reports whether a stream waits at the turn's key whose method has another
// reserve option than the turn's. The turn must belong to a stream, and hold its key.
func (t *Turn) mayWakeOtherClass() bool {
	ss := t.m.streams
	ss.mu.Lock()
	rt := ss.byKey[t.streamKey()]
	ss.mu.Unlock()

	return rt != nil && slices.ContainsFunc(rt.waiting, func(c *coroutine) bool {
		return c.wait != nil && c.wait.st.Method.Reserve != t.method.Reserve
	})
}

// runsOneMethod reports whether the current turn has the flag quota.OneMethod.
func (rt *streamRuntime) runsOneMethod() bool {
	return rt.hasTables && rt.current.stream != nil && rt.current.flags()&quota.OneMethod != 0
}

// start sets the deadline when the handler parks. Before that, an unmanaged goroutine may have
// ended the turn, whose time must then not be read. It does nothing if w is nil.
func (w *wait) start() {
	if w != nil && w.timeout != 0 {
		w.deadline = w.st.runtime.now() + w.timeout.Microseconds()
		w.timeout = 0
	}
}

// evaluate runs the condition and stores its result. If the condition of a stream with tables is
// false, evaluate watches the rows that it has read, because a commit to them may make it true.
func (w *wait) evaluate() {
	rt := w.st.runtime
	tx := w.st.turn.Tx
	if !rt.hasTables {
		w.met = w.cond()
		return
	}

	// Replace the previous watch, because the condition may read other rows this time.
	w.stop()
	w.touched.Store(false)
	tx.Record()
	w.met = w.cond()
	w.dirty = false
	reads := tx.TakeReads()

	w.st.commit()
	if !w.met && reads != nil { // cond may have used a table in an invalid way
		w.watch = rt.app.tables.Watch(reads, w.st.memory, w.handleCommit)
	}
}

// handleCommit is called when a commit affects a row that the condition has read. It asks for a
// Resume entry, unless a turn of the runtime is running and will poll the condition anyway.
func (w *wait) handleCommit(int) {
	w.touched.Store(true)
	if rt := w.st.runtime; !rt.polling.Load() {
		rt.resumeAfter(0)
	}
}

// stop does nothing if w is nil.
func (w *wait) stop() {
	if w != nil {
		w.watch.Stop()
	}
}

// afterKeyedRun commits the writes of a coroutine that has blocked or returned, and makes the
// others of its stream evaluate their conditions.
func afterKeyedRun(c *coroutine) {
	st := c.owner.(*Stream)
	st.commit()
	chargeState(c)
	for _, other := range st.coroutines {
		if other != c && other.wait != nil {
			other.wait.dirty = true
		}
	}
}

// undo returns the writes that restore the rows that the stream's conditions have last read. It is
// empty unless a Resume entry is due. c.wait is a coroutine's call of understudy.Wait, and has a
// watch once its condition has read rows.
func (st *Stream) undo() (undo tables.Writes) {
	for _, c := range st.coroutines {
		if c.wait != nil && c.wait.watch != nil && !c.done {
			undo = append(undo, c.wait.watch.Undo()...)
		}
	}
	return undo
}

// rewind lets a handler that is being restored see the rows as its conditions last did, because it
// might otherwise run past its Wait. The caller must call finish once the handler has blocked.
func (st *Stream) rewind(undo tables.Writes) (finish func(), err error) {
	if len(undo) == 0 || !st.runtime.hasTables {
		return func() {}, nil
	}

	current := st.runtime.app.tables
	past, resume, err := current.Rewind(undo)
	st.turn.Tx.Use(past) // not a new transaction, which the handler would keep if it blocked in a scan

	return func() {
		st.turn.Tx.Use(current)

		// The conditions have seen former rows, so the next poll must check them again.
		for _, c := range st.coroutines {
			if c.wait != nil && c.wait.watch != nil {
				resume(c.wait.watch)
				c.wait.touched.Store(true)
			}
		}
	}, err
}

// isLeading reports whether this replica is the serving primary.
func (m *Machine) isLeading() bool {
	l := m.leading.Load()
	return l != nil && l.ctx.Err() == nil
}

// resumeAfter makes the primary check after d whether rt needs a Resume entry.
func (rt *streamRuntime) resumeAfter(d time.Duration) {
	if rt.m.isLeading() {
		rt.alarm.Reset(d)
	}
}

// setAlarm schedules the earliest timeout. No condition may be stale. The timeouts are those of
// understudy.Wait. Only the primary needs the alarm, because it orders the entry that wakes the
// handler on all replicas.
func (rt *streamRuntime) setAlarm(now func() int64) {
	first := int64(noDeadline)
	for _, c := range rt.waiting {
		if c.wait != nil {
			first = min(first, c.wait.deadline)
		}
	}
	if first == noDeadline || !rt.m.isLeading() {
		rt.timeout.Store(0)
		rt.alarm.Stop()
		return
	}

	rt.timeout.Store(first)
	const maxDelay = time.Hour // keeps the duration from overflowing
	rt.alarm.Reset(time.Duration(min(first-now(), maxDelay.Microseconds())) * time.Microsecond)
}

// withTimeouts returns the runtimes whose alarm is set for a timeout.
func (ss *streams) withTimeouts() []*streamRuntime {
	return slices.DeleteFunc(ss.runtimes(), func(rt *streamRuntime) bool { return rt.timeout.Load() == 0 })
}

// NextTimeout returns the group's time at which the primary next ends a call of understudy.Wait, or
// MaxInt64. A unit test must not skip that time.
func (m *Machine) NextTimeout() (deadlineUs int64) {
	deadlineUs = noDeadline
	for _, rt := range m.streams.withTimeouts() {
		deadlineUs = min(deadlineUs, rt.timeout.Load())
	}
	return deadlineUs
}

// CheckTimeouts sets the alarms again after a unit test has skipped some of the group's time.
func (m *Machine) CheckTimeouts() {
	for _, rt := range m.streams.withTimeouts() {
		rt.resumeAfter(0)
	}
}

// A DueFunc returns a stream that needs a Resume entry with the given time, if there is one.
type DueFunc func(now int64) (id orderstate.MessageID, ok bool)

// handleAlarm runs when a streaming handler in understudy.Wait may be able to continue: its timeout
// has passed, or a row that its condition has read has changed. All replicas must wake it at the
// same point, so the primary orders a Resume entry, whose turn checks the waiting handlers. rt
// holds the handlers of one key, or all handlers of a service without tables.
func (rt *streamRuntime) handleAlarm() {
	const retryInterval = 50 * time.Millisecond

	// Only the primary orders entries. rt.resuming means that a Resume turn already waits for its
	// lock. One is enough, because it checks all handlers.
	if !rt.m.isLeading() || !rt.resuming.CompareAndSwap(false, true) {
		return
	}

	// The turn locks the whole state or, with tables, the key of these streams.
	t := rt.m.newTurn(scopeState)
	if rt.hasTables {
		t.scope = scopeKeys
		t.keys = rt.keys()
		t.lock.Keys = t.keys
	}

	// findDue runs once t holds its lock. Another turn may have woken the handlers by then.
	findDue := func(now int64) (id orderstate.MessageID, ok bool) {
		rt.resuming.Store(false) // a change after this check needs a new alarm
		i := slices.IndexFunc(rt.waiting, func(c *coroutine) bool {
			w := c.wait
			if w == nil { // c waits for another coroutine
				return false
			}
			return w.deadline <= now || w.hasStaleReads()
		})
		if i < 0 { // no handler is due, so order nothing, and wait for the next timeout
			rt.setAlarm(func() int64 { return now })
			return id, false
		}

		// The turn's allowance under the state quota depends on the method.
		st := rt.waiting[i].wait.st
		if rt.hasTables {
			t.method = st.Method
			t.name = st.method()
		}
		return st.ID, true
	}

	// Retry after a failure, because nothing else may ever wake the handler.
	if err := rt.m.OrderResume(t, findDue); err != nil {
		rt.resuming.Store(false)
		rt.resumeAfter(retryInterval)
	}
}

// resumeKeyed runs the handlers of the turn's key that can continue. t.moved is set if this shard
// no longer serves that key.
func (t *Turn) resumeKeyed() {
	rt := t.stream.runtime
	rt.position.Reset(t.entry, t.m.secret)
	if t.moved != nil { // the streams have outlived the suspension of their slot
		for _, st := range sortedByOpening(maps.Keys(rt.handlers)) {
			st.abort(errSlotMoved)
		}
	}
	rt.runHandlers()
}

package executor

import (
	"context"
	"slices"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
)

// MaxBatch and maxBatchTime limit how many entries a backup starts, and for how long, before it
// reports its progress.
const (
	MaxBatch     = 32
	maxBatchTime = 10 * time.Millisecond
)

// maxInlineTime limits how long a handler that was expected to be fast delays other keys on a
// backup.
const maxInlineTime = 5 * time.Millisecond

// dispatcher starts the steps of entries that another primary has ordered. It waits at the head of
// the log until a request's keys are free, or until a result's turn has parked. That cannot
// deadlock: the primary locked the keys before it ordered the request, so everything that their
// holders need is earlier in the log.
//
// A goroutine costs more than a small handler, so turns run on the dispatching goroutine. If one
// parks, is slow or exits that goroutine, a new goroutine takes over the log.
type dispatcher struct {
	m      *Machine
	inline atomic.Pointer[Turn] // the turn on the dispatching goroutine
	armed  atomic.Bool          // a timer will detach that turn

	// The batch belongs to the dispatching goroutine, or to the one that clears inline.
	ctx     context.Context
	entries *[]Entry
	started int
	report  func([]Entry)
}

// Replay starts the steps of a batch of log entries, on a backup or during a takeover. It removes
// the started entries from *entries and passes them to report. It may stop early.
//
// If Replay returns false or exits the goroutine, it has called Respawn, and the caller must
// neither use *entries nor call Replay again.
func (m *Machine) Replay(ctx context.Context, entries *[]Entry, report func([]Entry)) bool {
	d := &m.dispatcher
	d.ctx = ctx
	d.entries = entries
	d.report = report

	for began := m.app.clock(); d.started < len(*entries) && ctx.Err() == nil; {
		e := (*entries)[d.started]
		t, err := m.dispatch(ctx, &e, d.flush)
		if err != nil {
			break
		}
		d.started++

		// If the turn has parked or was slow, another goroutine owns the batch by now.
		if t != nil && !d.run(t) {
			return false
		}

		// Report an expiry at once, before the log drops the session.
		if e.Kind == orderstate.Expire || m.app.clock()-began >= maxBatchTime {
			break
		}
	}
	d.flush()
	return true
}

// Step executes one entry, and returns when its step has ended. It must not run concurrently with
// the dispatch of another entry.
func (m *Machine) Step(ctx context.Context, e Entry) error {
	_, err := m.stepTurn(ctx, e)
	return err
}

// stepTurn is like Step, and also returns the turn that e has started, or nil.
func (m *Machine) stepTurn(ctx context.Context, e Entry) (*Turn, error) {
	t, err := m.dispatch(ctx, &e, func() {})
	if err != nil {
		return nil, err
	}
	if t != nil {
		go t.runDetached()
	}
	return t, m.steps.awaitSteps(e.OrderNum)
}

// flush reports the entries that have been started. They are the first d.started of the batch, and
// leave it. Tests record them through OnTurn.
func (d *dispatcher) flush() {
	if d.started == 0 {
		return
	}
	started := (*d.entries)[:d.started]
	d.report(started)
	if onTurn := d.m.app.hooks.OnTurn; onTurn != nil {
		for _, e := range started {
			onTurn(recordedTurn{e, d.m.secret, d.m.Protocol()})
		}
	}
	*d.entries = slices.Delete(*d.entries, 0, d.started)
	d.started = 0
}

// dispatch starts to replay a log entry, as on a backup. It returns the entry's turn with its keys
// locked, for the caller to run. A command usually has no turn; dispatch then applies it and
// returns nil.
//
// dispatch calls beforeWait if it may have to wait for user code. The caller reports its progress
// there, so that a slow handler does not delay the report of earlier entries.
func (m *Machine) dispatch(ctx context.Context, e *Entry, beforeWait func()) (*Turn, error) {
	var c command
	if e.Kind == orderstate.Command {
		c = decodeCommand(e.Logged.Body.(*wire.Body).Payload)
	}

	// Entries normally execute in parallel, but some wait for all earlier ones. For example, a
	// command changes rows without locking them, so a slower handler could overwrite its changes.
	if k := m.prerequisite(e, c); k > m.Executed() {
		beforeWait()
		if err := m.steps.awaitSteps(k); err != nil {
			return nil, err
		}
	}

	// Create the same turn as the primary did. Among the commands, only a timer's Wake has one.
	var t *Turn
	switch e.Kind {
	case orderstate.Command:
		if c.GetWake() == nil {
			return nil, m.dispatchCommand(ctx, e.OrderNum, c)
		}
		t = m.NewTimerTurn(c.GetWake())
	case orderstate.Request:
		if e.HasOutcome {
			t = m.newOutcomeTurn(e.Logged)
		} else {
			t = m.NewTurn(&e.Logged)
		}
	case orderstate.Open:
		t = m.NewOpenTurn(e.Logged.Nonce)
	case orderstate.Abort, orderstate.Resume:
		t = m.NewAbortTurn(e.Message())
	default:
		t = m.NewControlTurn(e.Kind)
	}
	t.fromLog = true
	t.lock.Ordered = true

	// The primary held these keys when it ordered e, so the earlier turns on them had ended there.
	// Here such a turn may still be running, and Lock waits for it. But if it waits for a side
	// effect, it has diverged, because the log has no further result for it. Fail that wait, or it
	// would block the log forever.
	if t.scope != scopeNone && !t.TryLock() {
		beforeWait()
		m.steps.interrupt(errUnexpectedEffect, t.conflicts)
	}

	err := t.Lock(ctx, context.Background())
	if err == nil {
		err = t.Enter(ctx)
	}
	if err != nil {
		t.Unlock()
		return nil, err
	}
	t.Begin(e.OrderInfo)
	return t, nil
}

// prerequisite returns the entry up to which all steps must have ended before e starts. c is the
// command of e, if it has one.
func (m *Machine) prerequisite(e *Entry, c command) orderstate.OrderNum {
	if m.guard.Isolates(e.Time) || c.awaitsEarlierSteps() {
		return e.OrderNum - 1
	}
	return 0
}

// run executes a replayed turn, usually on the calling goroutine, which is the one that dispatches
// the log. If the turn blocks or is slow, a new goroutine takes over the log, and run returns
// false.
func (d *dispatcher) run(t *Turn) (dispatching bool) {
	// A slow turn gets its own goroutine, so that other keys need not wait. That gains nothing if
	// the turn locks all keys, or only has to apply the result in the next entry.
	if t.lock.Keys != nil && t.method.speed.IsSlow() && !d.resultFollows(t) {
		d.m.workers.Go(t.runDetached)
		return true
	}

	// d.inline holds t until some goroutine clears it, and thereby takes the log. Normally this one
	// does, after Run. If the handler calls Goexit first, detach starts a new dispatcher. If
	// another goroutine has taken the log, it does not see the turn end, so OnExecuted reports
	// that.
	d.setInline(t)
	defer func() {
		t.Unlock()
		if !dispatching && !d.detach(t) {
			d.m.OnExecuted()
		}
	}()
	t.Run()
	return d.inline.CompareAndSwap(t, nil)
}

// setInline lets t use the dispatching goroutine, a keyed turn for at most maxInlineTime. After
// that, another goroutine continues with the log, so that a slow turn does not delay other keys.
// d.armed means that a timer is already pending.
func (d *dispatcher) setInline(t *Turn) {
	d.inline.Store(t)
	if t.lock.Keys != nil && d.armed.CompareAndSwap(false, true) { // a timer per turn would cost too much
		time.AfterFunc(maxInlineTime, func() {
			d.armed.Store(false)
			d.detach(d.inline.Load())
		})
	}
}

// resultFollows reports whether the next entry is probably the result of a keyed primary-only turn,
// as it is when the primary has run the handler in a batch. The caller must own the batch. A result
// is a command, but so is a Wake, which fires a timer.
func (d *dispatcher) resultFollows(t *Turn) bool {
	if t.lock.Keys == nil || !t.method.PrimaryOnly || d.started >= len(*d.entries) {
		return false
	}
	next := &(*d.entries)[d.started]
	return next.Kind == orderstate.Command && PeekCommand(next.Logged.Body.(*wire.Body).Payload).GetWake() == nil
}

// resumeInline dispatches the result that follows a turn that has just parked, and reports whether
// the turn can continue. It then needs no goroutine of its own.
func (d *dispatcher) resumeInline(t *Turn) bool {
	// Take the batch, so that the timer of setInline cannot pass it to another goroutine meanwhile.
	if !d.inline.CompareAndSwap(t, nil) {
		return false
	}
	defer d.setInline(t)
	if !d.resultFollows(t) {
		return false
	}

	e := (*d.entries)[d.started]
	if _, err := d.m.dispatch(d.ctx, &e, d.flush); err != nil {
		return false
	}
	d.started++
	return len(t.effects.wake) > 0 // the command may not have been for t
}

// detach leaves the dispatching goroutine to t, reports progress and starts another dispatcher. It
// returns false if t does not run on that goroutine.
func (d *dispatcher) detach(t *Turn) bool {
	if t == nil || !d.inline.CompareAndSwap(t, nil) {
		return false
	}
	d.flush()
	d.m.Respawn()
	return true
}

// runDetached runs a replayed turn on a goroutine of its own.
func (t *Turn) runDetached() {
	defer t.m.OnExecuted()
	defer t.Unlock()
	t.Run()
}

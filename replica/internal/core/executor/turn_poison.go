package executor

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"hash/crc32"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
)

// ExecutionKind is the origin of an Execution.
type ExecutionKind string

// The kinds of execution. The ID of a timer or cleanup does not depend on the entry that triggers
// it, because a crash can lose that entry and the next primary then orders a different one.
const (
	CallExecution    ExecutionKind = "call"    // a logged request, or a logged message of a streaming call
	TimerExecution   ExecutionKind = "timer"   // the handler of a timer
	CleanupExecution ExecutionKind = "cleanup" // the rest of a streaming handler after its call was aborted
	ResumeExecution  ExecutionKind = "resume"  // a streaming handler that continues in a Resume entry
	// DeliveryExecution is the run of an ordinary handler for a call from an outbox, which every
	// successor receives again. It has no order number.
	DeliveryExecution ExecutionKind = "delivery"
	// MigrationExecution is the batch of a migration that follows its cursor. It has no order
	// number.
	MigrationExecution ExecutionKind = "migration"
)

// Execution is user code that a replica runs again after a restart, without a client that retries.
// An execution that kills the process therefore causes a crash loop.
type Execution struct {
	Kind   ExecutionKind
	Method string
	// OrderNum is the log position of the request (CallExecution), of the entry that set the timer
	// (TimerExecution), or of the message that opened the stream (CleanupExecution and
	// ResumeExecution).
	OrderNum orderstate.OrderNum
	Time     int64 // when a call was ordered, in microseconds since 1970

	details [2]uint64 // distinguish executions with the same order number
	secret  []byte    // distinguishes groups
}

// ID returns the execution's name, which is the same on all replicas: kind, order number and
// checksum, as in "call-42-9f3a61c0". Because of the checksum a mistyped ID matches no execution.
func (e Execution) ID() string {
	mac := hmac.New(sha256.New, e.secret)
	fmt.Fprintf(mac, "task %s %d %d", e.Kind, e.OrderNum, e.details)
	return fmt.Sprintf("%s-%d-%x", e.Kind, e.OrderNum, mac.Sum(nil)[:4])
}

// Guard supervises executions. It must be safe for concurrent use.
type Guard interface {
	// Enter is called before an execution, and may block. The execution is skipped unless run is
	// set. If id is not empty, it is passed to Resume and Leave.
	Enter(Execution) (id string, run bool)
	// Resume is called when an execution continues after other executions may have run.
	Resume(id string)
	// Leave is called when an execution has ended or was skipped.
	Leave(id string)
	// Isolates reports whether an entry ordered at the given time, in microseconds since 1970, must
	// not run concurrently with earlier ones, so that a crash can be attributed.
	Isolates(time int64) bool
}

// SetGuard installs g before the first turn. By default every execution runs.
func (m *Machine) SetGuard(g Guard) { m.guard = g }

type noGuard struct{}

func (noGuard) Enter(Execution) (string, bool) { return "", true }
func (noGuard) Resume(string)                  {}
func (noGuard) Leave(string)                   {}
func (noGuard) Isolates(int64) bool            { return false }

var errSkipped = status.Error(codes.Aborted,
	"understudy: an operator skipped this call because it crashed the replicas; its side effects may have happened")

// admit asks the guard whether to run an execution. An execution is user code that runs again after
// a restart. The guard records it so that a crash can be attributed, and skips it at an operator's
// request. An empty id means that it has recorded nothing.
func (t *Turn) admit(execution Execution) bool {
	execution.secret = t.m.secret
	if t.enterGuard(execution) {
		return true
	}

	t.skipped = true
	t.m.app.replayLog.markSkipped(t.step.orderNum, execution)
	t.out.addMarker() // a replica that ran the execution reports a mismatch
	return false
}

// enterGuard is the part of admit that does not affect the turn's output.
func (t *Turn) enterGuard(execution Execution) (run bool) {
	id, run := t.m.guard.Enter(execution)
	if id != "" {
		t.executions = append(t.executions, id)
	}
	return run
}

// admitRun is like admit for the run of an ordinary handler. A run that kills the process leaves no
// entry to skip, so the outcome records the decision. A client gives up on such a call by itself,
// but a timer, or the group's own outbox, would kill every successor.
func (t *Turn) admitRun() bool {
	var execution Execution
	switch {
	case t.wake != nil:
		execution = t.timerExecution()
	case t.isMessage:
		// The message ID stays the same across tickets, and is private to its sender.
		sum := sha256.Sum256(fmt.Appendf(nil, "%q %q", t.principal, t.caller[wire.MessageKey][0]))
		execution = Execution{Kind: DeliveryExecution, Method: *t.name,
			details: [2]uint64{binary.BigEndian.Uint64(sum[:]), binary.BigEndian.Uint64(sum[8:])}}
	default:
		return true
	}
	execution.secret = t.m.secret
	return t.enterGuard(execution)
}

// isCallSkipped reports whether an operator has skipped the turn's request. Applying an outcome
// runs no user code, and so needs no Guard.
func (t *Turn) isCallSkipped() bool {
	if t.outcome != nil {
		return t.outcome.GetSkipped()
	}
	return t.fromLog && !t.admitCall(t.body.Method)
}

// isTimerSkipped is like isCallSkipped for the turn's timer. It sets t.skipped.
func (t *Turn) isTimerSkipped() bool {
	if t.outcome != nil {
		t.skipped = t.outcome.GetSkipped()
		return t.skipped
	}
	return !t.admit(t.timerExecution())
}

// currentExecution returns the ID of the turn's newest execution, or "" if the Guard does not track
// it.
func (t *Turn) currentExecution() string {
	if len(t.executions) == 0 {
		return ""
	}
	return t.executions[len(t.executions)-1]
}

func (t *Turn) resumeExecution() {
	if id := t.currentExecution(); id != "" {
		t.m.guard.Resume(id)
	}
}

func (t *Turn) leaveExecutions() {
	for _, id := range t.executions {
		t.m.guard.Leave(id)
	}
	t.executions = nil
}

func (t *Turn) admitCall(method string) bool {
	o := &t.entry
	return t.admit(Execution{Kind: CallExecution, Method: method, OrderNum: o.OrderNum, Time: o.Time,
		details: [2]uint64{uint64(o.First), o.Digest}})
}

func (t *Turn) timerExecution() Execution {
	row := crc32.Update(crc32.Checksum([]byte(t.wake.GetTable()), castagnoli), castagnoli, t.wake.GetKey())
	return Execution{Kind: TimerExecution, Method: *t.name, OrderNum: orderstate.OrderNum(t.timer.GetSetBy()),
		details: [2]uint64{t.timer.GetId() + uint64(row), uint64(t.timer.GetDueUs())}}
}

// skipInput aborts the streaming call whose message the Guard has skipped. The handler cleans up as
// usual, or never starts if the message opened the call.
func (t *Turn) skipInput(st *Stream) {
	st.runtime.position.SkipEffects()
	t.out.aborted = true
	st.abort(errSkipped)
	if st.openedAt == t.entry.OrderNum {
		st.abandon()
	}
}

// admitResume is called before a coroutine runs. In a Resume entry, which wakes streaming handlers
// from understudy.Wait, it asks the Guard whether an operator has skipped this run because it
// crashed the replicas. If so, the call ends without running the handler again.
func (t *Turn) admitResume(c *coroutine) {
	// Ask once for each stream and entry. An aborted stream is left to admitCleanup.
	st, ok := c.owner.(*Stream)
	if !ok || t.entry.Kind != orderstate.Resume || st.abortErr != nil || st.resumedAt == t.entry.OrderNum {
		return
	}

	st.resumes++
	st.resumedAt = t.entry.OrderNum
	if !t.admit(Execution{Kind: ResumeExecution, Method: st.Method.Name, OrderNum: st.openedAt,
		details: [2]uint64{st.resumes}}) {
		st.runtime.position.SkipEffects()
		st.abort(errSkipped)
		st.abandon()
	}
}

// admitCleanup is called before a coroutine runs. The handler of an aborted stream normally
// continues, so that it can clean up. admitCleanup asks the Guard whether an operator has skipped
// that cleanup because it crashed the replicas. If so, the call ends without running the handler
// again.
func (t *Turn) admitCleanup(c *coroutine) {
	// Ask only for an aborted stream whose handler has not returned, and only once (st.cleaning).
	st, ok := c.owner.(*Stream)
	if !ok || st.abortErr == nil || st.cleaning || st.out.hasEnded() {
		return
	}
	st.cleaning = true
	if !t.admit(Execution{Kind: CleanupExecution, Method: st.Method.Name, OrderNum: st.openedAt,
		details: [2]uint64{uint64(st.ID.Session), uint64(st.ID.SeqNum)}}) {
		st.runtime.position.SkipEffects()
		st.abandon()
	}
}

// abandon ends an aborted call without resuming its handler. Goroutines that have started stay
// parked until the process exits, because ending them would run their deferred functions.
func (st *Stream) abandon() {
	for _, c := range st.coroutines {
		c.body = nil
		c.done = true
		c.exiting.Store(true)
		c.wait.stop()
	}
	handler{st}.finish(errSkipped)
}

package executor

import (
	"crypto/hmac"
	"crypto/sha256"
	"fmt"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// TaskKind is the origin of a Task.
type TaskKind string

// The kinds of task. The ID of a timer or cleanup does not depend on the entry that triggers it,
// because a crash can lose that entry and the next primary then orders a different one.
const (
	CallTask    TaskKind = "call"    // a logged request, or a logged message of a streaming call
	TimerTask   TaskKind = "timer"   // the call that a timer makes
	CleanupTask TaskKind = "cleanup" // the rest of a streaming handler after its call was aborted
)

// Task is user code that a replica runs again after a restart, without a client that retries. A
// task that kills the process therefore causes a crash loop.
type Task struct {
	Kind   TaskKind
	Method string
	// OrderNum is the log position of the request (CallTask), of the entry that scheduled the timer
	// (TimerTask), or of the message that opened the stream (CleanupTask).
	OrderNum orderstate.OrderNum
	Time     int64 // when a call was ordered, in microseconds since 1970

	details [2]uint64 // distinguish tasks with the same order number
	secret  []byte    // distinguishes groups
}

// ID returns the task's name, which is the same on all replicas: kind, order number and checksum,
// as in "call-42-9f3a61c0". Because of the checksum a mistyped ID matches no task.
func (t Task) ID() string {
	mac := hmac.New(sha256.New, t.secret)
	fmt.Fprintf(mac, "task %s %d %d", t.Kind, t.OrderNum, t.details)
	return fmt.Sprintf("%s-%d-%x", t.Kind, t.OrderNum, mac.Sum(nil)[:4])
}

// Guard supervises tasks. The holder of the turn calls its methods.
type Guard interface {
	// Enter is called before a task, and returns false to skip it. It may block. A cleanup can
	// start within another task, and replaces it as the current one.
	Enter(Task) bool
	// Leave is called when no task is running any more. It may be called without Enter.
	Leave()
}

// SetGuard installs g before the first turn. By default every task runs.
func (m *Machine) SetGuard(g Guard) { m.streams.guard = g }

type noGuard struct{}

func (noGuard) Enter(Task) bool { return true }
func (noGuard) Leave()          {}

var errSkipped = status.Error(codes.Aborted,
	"understudy: an operator skipped this call because it crashed the replicas; its side effects may have happened")

// admit asks the guard whether to run a task. If not, it skips the sequence numbers that the task
// may have used in calls to other groups, so that later calls are not mistaken for duplicates.
func (m *Machine) admit(t Task) bool {
	if t.secret = m.secret; m.streams.guard.Enter(t) {
		return true
	}
	for name, session := range m.effects.sessions {
		session.Calls += turn.MaxEffects
		m.effects.sessions[name] = session
	}
	m.effects.resultBytes = 0
	m.Digests.addEffect(1) // a replica that ran the task reports a mismatch
	return false
}

func (m *Machine) admitCall(o orderstate.OrderInfo, method string) bool {
	return m.admit(Task{Kind: CallTask, Method: method, OrderNum: o.OrderNum, Time: o.Time,
		details: [2]uint64{uint64(o.First), o.Digest}})
}

func (m *Machine) admitTimer(t *pb.Timer) bool {
	return m.admit(Task{Kind: TimerTask, Method: t.GetMethod(), OrderNum: orderstate.OrderNum(t.GetScheduledBy()),
		details: [2]uint64{t.GetNumber(), uint64(t.GetAt())}})
}

// replayInput delivers a logged stream message. If the Guard skips the message, its streaming call
// is aborted and the handler cleans up as usual, or never starts if the message opened the call.
func (m *Machine) replayInput(method *Method, o orderstate.OrderInfo, payload []byte) *Stream {
	st := m.streams.deliver(method, o, payload) // runs no user code yet
	if st == nil || m.admitCall(o, st.Method.Name) {
		return st
	}
	m.streams.position.SkipEffects()
	m.Digests.output.aborted = true
	if st.abort(errSkipped); st.openedAt == o.OrderNum {
		st.abandon()
	}
	return st
}

// admitCleanup asks the Guard, once per aborted streaming call, whether the handler may resume to
// clean up. If not, the call ends without running the handler again.
func (m *Machine) admitCleanup(c *coroutine) {
	st, ok := c.owner.(*Stream)
	if !ok || st.abortErr == nil || st.cleaning || st.out.hasEnded() {
		return
	}
	st.cleaning = true
	if !m.admit(Task{Kind: CleanupTask, Method: st.Method.Name, OrderNum: st.openedAt,
		details: [2]uint64{uint64(st.ID.Session), uint64(st.ID.SeqNum)}}) {
		m.streams.position.SkipEffects()
		m.streams.skippedAt = m.streams.position.Now().UnixMicro()
		st.abandon()
	}
}

// abandon ends an aborted call without resuming its handler. Goroutines that have started stay
// parked until the process exits, because ending them would run their deferred functions.
func (st *Stream) abandon() {
	for _, c := range st.coroutines {
		c.body, c.done = nil, true
		c.exiting.Store(true)
	}
	handler{st}.finish(errSkipped)
}

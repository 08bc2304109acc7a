package tables

import (
	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A restore or a forced recovery can lose the log entries in which a timer has fired. The timer
// then fires again, and its handler could repeat effects in other services: its calls, and its
// tasks, which are durable calls that are retried under a key. Such work is held back as a dead
// letter, which runs only at an operator's request.

// MayHaveRun returns which work of the handler of t may have run before a loss of data, and must
// therefore wait for an operator. t may be nil.
func MayHaveRun(t *pb.Timer) wire.MayHaveRun {
	switch {
	case t.GetMaybeFired():
		return wire.AllCallsMayHaveRun
	case t.GetRetriedMaybeFired(): // an operator has released its calls; see WeakenMayHaveRun
		return wire.TasksMayHaveRun
	}
	return wire.FirstRun
}

// MarkMayHaveRun records that the handler of t may have run before a loss of data.
func MarkMayHaveRun(t *pb.Timer) { t.MaybeFired = true }

// WeakenMayHaveRun is called when an operator retries the dead letter t, and so has checked the
// receivers of its handler's calls. Those calls are no longer held back. The handler's tasks still
// are, if the group's protocol can store that.
func WeakenMayHaveRun(t *pb.Timer, protocol uint32) {
	// The operator cannot check a task, which the handler may start under a new random key.
	// protocol is the version of what the group stores. Earlier versions lack RetriedMaybeFired.
	if t.GetMaybeFired() && protocol >= format.HeldTaskProtocol {
		t.RetriedMaybeFired = true
	}
	t.MaybeFired = false
}

// HeldBackReason explains to an operator why a task was held back.
const HeldBackReason = "not attempted: a handler that may have run before a loss of data has started this task, " +
	"perhaps with a random key, so the receiver may have executed the operation under another key"

// HoldBackTask turns t, a new timer of the given name, into a dead letter if it is that of a task.
// A dead letter runs only at an operator's request. A task needs that if it may repeat one from
// before a loss of data under another key, so that its receiver would execute both.
func (tx *Tx) HoldBackTask(name string, t *pb.Timer) {
	// The catalog finds a task by the table of its timers. A plain timer has no task.
	if tx.db.catalog.TaskOf(TimerTable(name)) != nil {
		HoldBack(t)
	}
}

// HoldBack turns t, the timer of a task that has not been attempted, into a dead letter. Its code
// is Unknown, because the task may have run before a loss of data.
func HoldBack(t *pb.Timer) {
	t.Dead = true
	t.Code = uint32(codes.Unknown)
}

// IsHeldBack reports whether t is a result of HoldBack: a dead letter without a failed attempt.
func IsHeldBack(t *pb.Timer) bool {
	return t.GetDead() && t.GetAttempts() == 0 && t.GetCode() == uint32(codes.Unknown)
}

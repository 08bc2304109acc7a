package executor

import (
	"cmp"
	"errors"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/timers"
)

// Limits on new timers. They ignore the memory limit, because all replicas must agree on them.
const (
	maxTimerMessage = 64 << 10

	// Concurrent turns see different totals on each replica. So with tables the primary checks the
	// totals before it orders a call, and Schedule checks only these.
	maxTurnTimers     = 256
	maxTurnTimerBytes = 256 << 10
)

// schedule implements understudy.Schedule. A service without tables cannot roll back, so its timers
// take effect at once.
func (t *Turn) schedule(at int64, method string, message []byte) error {
	timer, err := t.newTimer(t.scheduled, at, method, message)
	switch {
	case err != nil: // add the failure to the digest, so that replicas detect it even if the handler ignores the error
		t.out.addEffect(1)
		t.out.unordered++
	case t.locksState():
		t.commitTimer(timer)
	default:
		t.scheduled = append(t.scheduled, timer)
	}
	return err
}

// newTimer validates a timer that follows the turn's earlier, uncommitted ones.
func (t *Turn) newTimer(earlier []*pb.Timer, at int64, method string, message []byte) (*pb.Timer, error) {
	m := t.m.app.methods[method]
	switch {
	case m == nil || m.IsStreaming() || m.ReadOnly:
		return nil, status.Errorf(codes.InvalidArgument,
			"understudy: Schedule: method %q is unknown, streaming or read-only", method)
	case len(message) > maxTimerMessage:
		return nil, status.Errorf(codes.ResourceExhausted,
			"understudy: Schedule: message exceeds the limit of %d bytes (got %d)", maxTimerMessage, len(message))
	}
	keys, err := m.Keys(message)
	if err = cmp.Or(err, t.checkTimerKeys(keys)); err != nil {
		return nil, err
	}
	timer := &pb.Timer{At: at, Method: method, Message: message, ScheduledBy: uint64(t.entry.OrderNum),
		Session: cmp.Or(t.principal, uint64(t.entry.Session), t.timer.GetSession())}
	timer.Slot, timer.GroupScope = timers.SlotOf(keys), t.scanScope != ""
	if t.locksState() {
		return timer, t.m.timers.CheckQuota(timer.Session, len(message))
	}
	return timer, t.checkTimerLimit(earlier, len(message))
}

func (t *Turn) checkTimerLimit(earlier []*pb.Timer, size int) error {
	count, bytes := maxTurnTimers, maxTurnTimerBytes
	if t.timer != nil && timers.ID(t.entry.SeqNum)&timers.OverQuota != 0 {
		count, bytes = 1, len(t.timer.GetMessage())
	}
	for _, timer := range earlier {
		size += len(timer.GetMessage())
	}
	if len(earlier) >= count || size > bytes {
		return status.Errorf(codes.ResourceExhausted,
			"understudy: Schedule: this call may set at most %d timers with %d bytes in total", count, bytes)
	}
	return nil
}

func (t *Turn) commitTimer(timer *pb.Timer) {
	timer.Number = uint64(timers.NewID(t.step.orderNum, t.timersSet))
	t.timersSet++
	t.m.timers.Add(timer, t.m.app.hasTimerMethod(timer))
	if t.scope == scopeKeys {
		t.method.schedules.Store(true)
	}
}

// hasTimerMethod reports whether this release has a writing unary method for the timer.
func (a *App) hasTimerMethod(t *pb.Timer) bool {
	m := a.methods[t.GetMethod()]
	return m != nil && !m.IsStreaming() && !m.ReadOnly
}

// timerKeys returns the timer's keys, or why this release cannot fire it. The key option may have
// changed since the timer was set.
func (a *App) timerKeys(t *pb.Timer) ([]string, error) {
	if !a.hasTimerMethod(t) {
		return nil, errors.New("it lacks the method")
	}
	return a.methods[t.GetMethod()].Keys(t.GetMessage())
}

// Timers returns the pending timers, for the primary to fire.
func (m *Machine) Timers() *timers.Table { return m.timers }

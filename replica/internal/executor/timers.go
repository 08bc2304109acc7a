package executor

import (
	"cmp"
	"container/heap"
	"math"
	"slices"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Limits on pending timers. They ignore the memory limit, because all replicas must agree on them.
const (
	maxTimers       = 100_000
	maxTimerMessage = 64 << 10
	maxTimerBytes   = 64 << 20 // total size of all messages
	timerOverhead   = 128      // bytes charged per timer in addition to its message
)

// timers is a min-heap of the calls scheduled with understudy.Schedule. It is part of the
// replicated state. All fields except next are guarded by the turn.
type timers struct {
	app  *App
	all  []*pb.Timer
	last uint64       // the highest timer number in all, or 0
	size int          // total size of the messages
	next atomic.Int64 // the earliest due time, in Unix microseconds

	usage         map[uint64]timerUsage // by session
	firingSession uint64                // the session of the running timer, or 0
	memory        *budget.Account

	// missing holds the methods of restored timers that this release cannot call. Such timers stay
	// pending until a release that has the method is the primary.
	missing map[string]bool
}

// timerUsage counts the timers that a session has scheduled, directly or through other timers.
type timerUsage struct{ count, size int }

func (ts *timers) Len() int { return len(ts.all) }
func (ts *timers) Less(i, j int) bool {
	a, b := ts.all[i], ts.all[j]
	return cmp.Or(cmp.Compare(ts.dueAt(a), ts.dueAt(b)), cmp.Compare(a.Number, b.Number)) < 0
}
func (ts *timers) Swap(i, j int) { ts.all[i], ts.all[j] = ts.all[j], ts.all[i] }
func (ts *timers) Push(t any)    { ts.all = append(ts.all, t.(*pb.Timer)) }
func (ts *timers) Pop() any {
	t := ts.all[len(ts.all)-1]
	ts.all[len(ts.all)-1] = nil
	ts.all = ts.all[:len(ts.all)-1]
	return t
}

// dueAt returns when t is due, or math.MaxInt64 if this release lacks its method.
func (ts *timers) dueAt(t *pb.Timer) int64 {
	if ts.missing[t.GetMethod()] {
		return math.MaxInt64
	}
	return t.GetAt()
}

// publish updates the earliest due time and the memory account.
func (ts *timers) publish() {
	next := int64(math.MaxInt64)
	if len(ts.all) > 0 {
		next = ts.dueAt(ts.all[0])
	}
	ts.next.Store(next)
	ts.memory.Set(ts.size + timerOverhead*len(ts.all))
}

// charge adds t to the usage if sign is 1, and subtracts it if sign is -1.
func (ts *timers) charge(t *pb.Timer, sign int) {
	size := sign * len(t.GetMessage())
	ts.size += size
	usage := ts.usage[t.GetSession()]
	if usage = (timerUsage{usage.count + sign, usage.size + size}); usage.count == 0 {
		delete(ts.usage, t.GetSession())
		return
	}
	ts.usage[t.GetSession()] = usage
}

// recomputeLast sets ts.last to the highest number of a pending timer. A checkpoint contains only
// pending timers, and a restored replica must number new timers as the others do.
func (ts *timers) recomputeLast() {
	ts.last = 0
	for _, t := range ts.all {
		ts.last = max(ts.last, t.GetNumber())
	}
}

// restore replaces the timers with those of a checkpoint.
func (ts *timers) restore(all []*pb.Timer) {
	ts.all, ts.size, ts.usage = all, 0, map[uint64]timerUsage{}
	ts.missing = map[string]bool{}
	for _, t := range all {
		ts.charge(t, 1)
		if m := ts.app.methods[t.GetMethod()]; (m == nil || m.IsStreaming()) && !ts.missing[t.GetMethod()] {
			ts.missing[t.GetMethod()] = true
			ts.app.log.Error("this release lacks the method of a pending timer; keeping the timer",
				"method", t.GetMethod(), "order_num", t.GetScheduledBy())
		}
	}
	ts.recomputeLast()
	heap.Init(ts)
	ts.publish()
}

// add schedules a timer for entry k of session s. If s is 0, the running timer's session is
// charged.
func (ts *timers) add(s orderstate.Session, k orderstate.OrderNum, at int64, method string, message []byte) error {
	m, session := ts.app.methods[method], cmp.Or(uint64(s), ts.firingSession)
	usage := ts.usage[session]
	switch {
	case m == nil || m.IsStreaming() || m.ReadOnly:
		return status.Errorf(codes.InvalidArgument,
			"understudy: Schedule: method %q is unknown, streaming or read-only", method)
	case len(message) > maxTimerMessage:
		return status.Errorf(codes.ResourceExhausted,
			"understudy: Schedule: message exceeds the limit of %d bytes (got %d)", maxTimerMessage, len(message))
	case usage.count+1 > (maxTimers-len(ts.all))/2 || usage.size+len(message) > (maxTimerBytes-ts.size)/2:
		return status.Errorf(codes.ResourceExhausted,
			"understudy: Schedule: timer quota exceeded: the group has %d timers (%d bytes), this session %d "+
				"(%d bytes); a session may use half as much as remains of %d timers and %d bytes",
			len(ts.all), ts.size, usage.count, usage.size, maxTimers, maxTimerBytes)
	}
	ts.last++
	t := &pb.Timer{Number: ts.last, At: at, Method: method, Message: message, Session: session, ScheduledBy: uint64(k)}
	ts.charge(t, 1)
	heap.Push(ts, t)
	ts.publish()
	return nil
}

// fire removes and runs the timer that entry o names. It returns false if this replica lacks the
// timer or its method.
func (ts *timers) fire(o orderstate.OrderInfo, call func(*Method, *pb.Timer) error) bool {
	// The timer is at index 0, unless the primary's release has different methods.
	i := slices.IndexFunc(ts.all, func(t *pb.Timer) bool { return t.GetNumber() == uint64(o.SeqNum) })
	if i < 0 {
		return false
	}
	t := heap.Remove(ts, i).(*pb.Timer)
	ts.charge(t, -1)
	if t.GetNumber() == ts.last {
		ts.recomputeLast()
	}
	ts.publish()
	m := ts.app.methods[t.GetMethod()]
	if ts.missing[t.GetMethod()] {
		ts.app.log.Error("timer calls an unknown method; check the service version", "method",
			t.GetMethod(), "order_num", o.OrderNum)
		return false
	}
	ts.firingSession = t.GetSession()
	done := make(chan struct{})
	go func() { // the handler may call runtime.Goexit
		defer close(done)
		if err := call(m, t); err != nil {
			ts.app.log.Warn("timer call failed", "method", m.Name, "err", err)
		}
	}()
	<-done
	return true
}

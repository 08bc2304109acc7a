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

// Bounds of what a group may ask itself to be called for.
const (
	maxTimers       = 100_000
	maxTimerMessage = 64 << 10
	maxTimerBytes   = 64 << 20 // together; the same on all replicas, whatever memory they have
	timerOverhead   = 128      // of memory, besides its message
)

// timers are the calls that the group makes of itself, the next one first. They are state; but for
// next they belong to who has the turn.
type timers struct {
	app  *App
	all  []*pb.Timer
	last uint64       // the highest number in all; 0: there is none
	size int          // of their messages
	next atomic.Int64 // when the first one runs out, in microseconds since 1970

	usage         map[uint64]timerUsage // each session
	firingSession uint64                // the session of the timer that has its turn; 0: none has
	memory        *budget.Account       // where they count

	// missing holds the methods of restored timers that this release cannot call. Such timers stay
	// pending until a release that has the method is the primary.
	missing map[string]bool
}

// timersOf are those that one session's calls have asked for, or their timers in turn.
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

// dueAt returns when this release fires t as the primary.
func (ts *timers) dueAt(t *pb.Timer) int64 {
	if ts.missing[t.GetMethod()] {
		return math.MaxInt64
	}
	return t.GetAt()
}

// moved notes when the first one runs out.
func (ts *timers) publish() {
	next := int64(math.MaxInt64)
	if len(ts.all) > 0 {
		next = ts.dueAt(ts.all[0])
	}
	ts.next.Store(next)
	ts.memory.Set(ts.size + timerOverhead*len(ts.all))
}

// counts counts a timer more, or one less.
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

// recount finds the highest number: who has a snapshot knows of no others, and is to give the same
// ones as everybody.
func (ts *timers) recomputeLast() {
	ts.last = 0
	for _, t := range ts.all {
		ts.last = max(ts.last, t.GetNumber())
	}
}

// begin makes them those of a snapshot.
func (ts *timers) restore(all []*pb.Timer) {
	ts.all, ts.size, ts.usage = all, 0, map[uint64]timerUsage{}
	ts.missing = map[string]bool{}
	for _, t := range all {
		ts.charge(t, 1)
		if m := ts.app.methods[t.GetMethod()]; (m == nil || m.IsStreaming()) && !ts.missing[t.GetMethod()] {
			ts.missing[t.GetMethod()] = true
			ts.app.log.Error("this release lacks the method of a pending timer; keeping the timer",
				"method", t.GetMethod(), "orderNum", t.GetScheduledBy())
		}
	}
	ts.recomputeLast()
	heap.Init(ts)
	ts.publish()
}

// add is turn.Outside's At, in turn k, of this session.
func (ts *timers) add(s orderstate.Session, k orderstate.OrderNum, at int64, method string, message []byte) error {
	m, session := ts.app.methods[method], cmp.Or(uint64(s), ts.firingSession)
	usage := ts.usage[session]
	switch {
	case m == nil || m.IsStreaming() || m.ReadOnly:
		return status.Errorf(codes.InvalidArgument,
			"understudy: At: %q isn't a unary method of the group's that changes its state", method)
	case len(message) > maxTimerMessage:
		return status.Errorf(codes.ResourceExhausted,
			"understudy: At: a timer's message may have %d bytes, this one has %d", maxTimerMessage, len(message))
	case usage.count+1 > (maxTimers-len(ts.all))/2 || usage.size+len(message) > (maxTimerBytes-ts.size)/2:
		return status.Errorf(codes.ResourceExhausted,
			"understudy: At: the group waits for %d times, with %d bytes, %d of them, with %d, for the session: it "+
				"may have half as many as are left of %d, and of %d bytes",
			len(ts.all), ts.size, usage.count, usage.size, maxTimers, maxTimerBytes)
	}
	ts.last++
	t := &pb.Timer{Number: ts.last, At: at, Method: method, Message: message, Session: session, ScheduledBy: uint64(k)}
	ts.charge(t, 1)
	heap.Push(ts, t)
	ts.publish()
	return nil
}

// fires makes the call of a timer that has run out, in its turn. It says false if this replica has
// no such timer, or cannot call its method.
func (ts *timers) fire(o orderstate.OrderInfo, call func(*Method, *pb.Timer) error) bool {
	// It is the first one, unless the primary's release has other methods.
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
		ts.app.log.Error("a timer is of an unknown method: is this another version of the service?", "method",
			t.GetMethod(), "orderNum", o.OrderNum)
		return false
	}
	ts.firingSession = t.GetSession()
	done := make(chan struct{})
	go func() { // which the handler may end
		defer close(done)
		if err := call(m, t); err != nil {
			ts.app.log.Warn("a call that a timer has made failed", "method", m.Name, "error", err)
		}
	}()
	<-done
	return true
}

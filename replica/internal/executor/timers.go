package executor

import (
	"cmp"
	"container/heap"
	"errors"
	"math"
	"slices"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Limits on pending timers. They ignore the memory limit, because all replicas must agree on them.
const (
	maxTimers       = 100_000
	maxTimerMessage = 64 << 10
	maxTimerBytes   = 64 << 20 // total size of all messages
	timerOverhead   = 128      // bytes charged per timer in addition to its message

	// Concurrent turns see different totals on each replica. So with tables the primary checks the
	// totals before it orders a call, and Schedule checks only these.
	maxTurnTimers     = 256
	maxTurnTimerBytes = 256 << 10
)

// timerID names a timer independently of the order in which concurrent steps end. From the highest
// bit down it holds the entry whose step committed the timer, the timer's index in that turn, and
// overQuota.
type timerID uint64

// overQuota is set in a log entry if the timer's session had exceeded its quota. The handler may
// then only replace the timer, so that timers cannot multiply without limit.
const overQuota timerID = 1

const timerStepShift = 17 // leaves 16 bits for the index; one session gets a third of maxTimers

// maxStepTimers is the number of timers that one step can name.
const maxStepTimers = 1 << (timerStepShift - 1)

func newTimerID(k orderstate.OrderNum, index int) timerID {
	return timerID(k)<<timerStepShift | timerID(index)<<1
}

func (id timerID) committedAt() orderstate.OrderNum { return orderstate.OrderNum(id >> timerStepShift) }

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
	timer.Slot, timer.GroupScope = timerSlot(keys), t.scanScope != ""
	if t.locksState() {
		return timer, t.m.timers.checkQuota(timer.Session, len(message))
	}
	return timer, t.checkTimerLimit(earlier, len(message))
}

func (t *Turn) checkTimerLimit(earlier []*pb.Timer, size int) error {
	count, bytes := maxTurnTimers, maxTurnTimerBytes
	if t.timer != nil && timerID(t.entry.SeqNum)&overQuota != 0 {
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
	timer.Number = uint64(newTimerID(t.step.orderNum, t.timersSet))
	t.timersSet++
	t.m.timers.add(timer, t.m.timers.hasMethod(timer))
	if t.scope == scopeKeys {
		t.method.schedules.Store(true)
	}
}

// timers holds the calls scheduled with understudy.Schedule. It is safe for concurrent use.
type timers struct {
	app    *App
	memory *budget.Account
	added  chan struct{} // capacity 1; signalled when a new timer is the first in queue

	mu    sync.Mutex                // guards the fields below
	all   map[timerID]*pendingTimer // part of the replicated state
	queue timerQueue                // those that this replica can fire and has not claimed
	size  int                       // total size of the messages
	usage map[uint64]timerUsage     // by idempotency.PrincipalID, or by session if anonymous
}

type pendingTimer struct {
	*pb.Timer
	index int // in timers.queue, or -1
}

// timerUsage counts the timers that a session has scheduled, directly or through other timers.
type timerUsage struct{ count, size int }

// timerQueue is a min-heap by due time.
type timerQueue []*pendingTimer

func (q timerQueue) Len() int { return len(q) }
func (q timerQueue) Less(i, j int) bool {
	return cmp.Or(cmp.Compare(q[i].At, q[j].At), cmp.Compare(q[i].Number, q[j].Number)) < 0
}
func (q timerQueue) Swap(i, j int) {
	q[i], q[j] = q[j], q[i]
	q[i].index, q[j].index = i, j
}
func (q *timerQueue) Push(t any) {
	t.(*pendingTimer).index = len(*q)
	*q = append(*q, t.(*pendingTimer))
}
func (q *timerQueue) Pop() any {
	last := len(*q) - 1
	t := (*q)[last]
	t.index, *q = -1, slices.Delete(*q, last, last+1)
	return t
}

// charge adds t to the usage if sign is 1, and subtracts it if sign is -1. It requires ts.mu.
func (ts *timers) charge(t *pb.Timer, sign int) {
	size := sign * len(t.GetMessage())
	ts.size += size
	ts.memory.Set(ts.size + timerOverhead*len(ts.all))
	usage := ts.usage[t.GetSession()]
	if usage = (timerUsage{usage.count + sign, usage.size + size}); usage.count == 0 {
		delete(ts.usage, t.GetSession())
		return
	}
	ts.usage[t.GetSession()] = usage
}

// checkQuota returns an error unless the session may add a timer with a message of size bytes.
func (ts *timers) checkQuota(session uint64, size int) error {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	usage := ts.usage[session]
	if usage.count+1 > (maxTimers-len(ts.all))/2 || usage.size+size > (maxTimerBytes-ts.size)/2 {
		return status.Errorf(codes.ResourceExhausted,
			"understudy: Schedule: timer quota exceeded: the group has %d timers (%d bytes), this caller %d "+
				"(%d bytes); a caller may use half as much as remains of %d timers and %d bytes",
			len(ts.all), ts.size, usage.count, usage.size, maxTimers, maxTimerBytes)
	}
	return nil
}

// hasMethod reports whether this release has a writing unary method for the timer.
func (ts *timers) hasMethod(t *pb.Timer) bool {
	m := ts.app.methods[t.GetMethod()]
	return m != nil && !m.IsStreaming() && !m.ReadOnly
}

// keys returns the timer's keys, or why this release cannot fire it. The key option may have
// changed since the timer was set.
func (ts *timers) keys(t *pb.Timer) ([]string, error) {
	if !ts.hasMethod(t) {
		return nil, errors.New("it lacks the method")
	}
	return ts.app.methods[t.GetMethod()].Keys(t.GetMessage())
}

// timerSlot returns the value of pb.Timer.Slot for a timer's keys.
func timerSlot(keys []string) *uint32 {
	if keys == nil {
		return nil
	}
	return new(uint32(slot.Of(keys[0])))
}

// add stores a timer. If it is not callable, it stays pending until a release that can call it is
// the primary.
func (ts *timers) add(t *pb.Timer, callable bool) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	p := &pendingTimer{t, -1}
	ts.all[timerID(t.GetNumber())] = p
	if ts.charge(t, 1); callable {
		heap.Push(&ts.queue, p)
	}
	if p.index == 0 {
		select {
		case ts.added <- struct{}{}:
		default:
		}
	}
}

// get returns the timer that a log entry names, or nil.
func (ts *timers) get(id timerID) *pb.Timer {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if p := ts.all[id&^overQuota]; p != nil {
		return p.Timer
	}
	return nil
}

func (ts *timers) remove(t *pb.Timer) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if p := ts.all[timerID(t.GetNumber())]; p != nil {
		delete(ts.all, timerID(t.GetNumber()))
		if ts.charge(t, -1); p.index >= 0 {
			heap.Remove(&ts.queue, p.index)
		}
	}
}

// list returns the pending timers in no particular order.
func (ts *timers) list() []*pb.Timer {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	all := make([]*pb.Timer, 0, len(ts.all))
	for _, p := range ts.all {
		all = append(all, p.Timer)
	}
	return all
}

// restore replaces the timers with those of a checkpoint.
func (ts *timers) restore(all []*pb.Timer) {
	ts.mu.Lock()
	ts.all, ts.queue, ts.size, ts.usage = map[timerID]*pendingTimer{}, nil, 0, map[uint64]timerUsage{}
	ts.memory.Set(0)
	ts.mu.Unlock()
	logged := map[string]bool{}
	for _, t := range all {
		keys, err := ts.keys(t)
		if err == nil {
			t.Slot = timerSlot(keys)
		}
		if ts.add(t, err == nil); err != nil && !logged[t.GetMethod()] {
			logged[t.GetMethod()] = true
			ts.app.log.Error("this release cannot fire a pending timer; keeping the timer",
				"method", t.GetMethod(), "order_num", t.GetScheduledBy(), "err", err)
		}
	}
}

// NextTimer returns when the earliest unclaimed timer is due, in Unix microseconds, or MaxInt64 if
// all are claimed. It returns false if there are no timers.
func (m *Machine) NextTimer() (at int64, ok bool) {
	ts := &m.timers
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if len(ts.queue) == 0 {
		return math.MaxInt64, len(ts.all) > 0
	}
	return ts.queue[0].GetAt(), true
}

// TimerAdded returns a channel that is signalled when a new timer is the earliest.
func (m *Machine) TimerAdded() <-chan struct{} { return m.timers.added }

// ClaimTimer returns the earliest unclaimed timer that is due at now, or nil. The caller must fire
// it or call ReleaseTimer.
func (m *Machine) ClaimTimer(now int64) *pb.Timer {
	ts := &m.timers
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if len(ts.queue) == 0 || ts.queue[0].GetAt() > now {
		return nil
	}
	return heap.Pop(&ts.queue).(*pendingTimer).Timer
}

// ReleaseTimer undoes ClaimTimer, unless the timer has fired or a checkpoint has replaced it.
func (m *Machine) ReleaseTimer(t *pb.Timer) {
	ts := &m.timers
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if p := ts.all[timerID(t.GetNumber())]; p != nil && p.Timer == t && p.index < 0 {
		heap.Push(&ts.queue, p)
	}
}

// TimerSeqNum returns the sequence number for the log entry that fires t now.
func (m *Machine) TimerSeqNum(t *pb.Timer) orderstate.SeqNum {
	id := timerID(t.GetNumber())
	if m.timers.checkQuota(t.GetSession(), 0) != nil {
		id |= overQuota
	}
	return orderstate.SeqNum(id)
}

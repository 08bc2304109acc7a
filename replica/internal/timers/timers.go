// Package timers implements the replicated table of the calls that handlers have scheduled with
// understudy.Schedule.
//
// A timer is pending until the log entry that fires it is executed. The primary claims a due timer
// before it orders that entry, so that it orders only one. Claims are not replicated.
package timers

import (
	"cmp"
	"container/heap"
	"fmt"
	"io"
	"math"
	"slices"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Limits on pending timers. They ignore the memory limit, because all replicas must agree on them.
const (
	MaxCount = 100_000
	MaxBytes = 64 << 20 // total size of all messages
	Overhead = 128      // bytes charged per timer in addition to its message
)

// ID names a timer independently of the order in which concurrent steps end. From the highest
// bit down it holds the entry whose step committed the timer, the timer's index in that turn, and
// OverQuota.
type ID uint64

// OverQuota is set in a log entry if the timer's session had exceeded its quota. The handler may
// then only replace the timer, so that timers cannot multiply without limit.
const OverQuota ID = 1

const stepShift = 17 // leaves 16 bits for the index; one session gets a third of MaxCount

// MaxPerStep is the number of timers that one step can name.
const MaxPerStep = 1 << (stepShift - 1)

// NewID returns the ID of a timer that the step of entry k commits.
func NewID(k orderstate.OrderNum, index int) ID {
	return ID(k)<<stepShift | ID(index)<<1
}

// CommittedAt returns the entry whose step committed the timer.
func (id ID) CommittedAt() orderstate.OrderNum { return orderstate.OrderNum(id >> stepShift) }

// Table holds the calls scheduled with understudy.Schedule. It is safe for concurrent use.
type Table struct {
	keys   func(*pb.Timer) ([]string, error)
	log    *logs.Logger
	memory *budget.Account
	added  chan struct{} // capacity 1; signalled when a new timer is the first in queue

	mu    sync.Mutex            // guards the fields below
	all   map[ID]*pendingTimer  // part of the replicated state
	queue timerQueue            // those that this replica can fire and has not claimed
	size  int                   // total size of the messages
	usage map[uint64]timerUsage // by idempotency.PrincipalID, or by session if anonymous
}

// New returns an empty table. keys returns a timer's keys, or why this release cannot fire it.
func New(keys func(*pb.Timer) ([]string, error), log *logs.Logger, memory *budget.Account) *Table {
	ts := &Table{keys: keys, log: log, memory: memory, added: make(chan struct{}, 1)}
	ts.Restore(nil)
	return ts
}

type pendingTimer struct {
	*pb.Timer
	index int // in Table.queue, or -1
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
func (ts *Table) charge(t *pb.Timer, sign int) {
	size := sign * len(t.GetMessage())
	ts.size += size
	ts.memory.Set(ts.size + Overhead*len(ts.all))
	usage := ts.usage[t.GetSession()]
	if usage = (timerUsage{usage.count + sign, usage.size + size}); usage.count == 0 {
		delete(ts.usage, t.GetSession())
		return
	}
	ts.usage[t.GetSession()] = usage
}

// CheckQuota returns an error unless the session may add a timer with a message of size bytes.
func (ts *Table) CheckQuota(session uint64, size int) error {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	usage := ts.usage[session]
	if usage.count+1 > (MaxCount-len(ts.all))/2 || usage.size+size > (MaxBytes-ts.size)/2 {
		return status.Errorf(codes.ResourceExhausted,
			"understudy: Schedule: timer quota exceeded: the group has %d timers (%d bytes), this caller %d "+
				"(%d bytes); a caller may use half as much as remains of %d timers and %d bytes",
			len(ts.all), ts.size, usage.count, usage.size, MaxCount, MaxBytes)
	}
	return nil
}

// SlotOf returns the value of pb.Timer.Slot for a timer's keys.
func SlotOf(keys []string) *uint32 {
	if keys == nil {
		return nil
	}
	return new(uint32(slot.Of(keys[0])))
}

// Add stores a timer. If it is not callable, it stays pending until a release that can call it is
// the primary.
func (ts *Table) Add(t *pb.Timer, callable bool) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	p := &pendingTimer{t, -1}
	ts.all[ID(t.GetNumber())] = p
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

// Get returns the timer that a log entry names, or nil.
func (ts *Table) Get(id ID) *pb.Timer {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if p := ts.all[id&^OverQuota]; p != nil {
		return p.Timer
	}
	return nil
}

// Remove deletes t if it is pending.
func (ts *Table) Remove(t *pb.Timer) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if p := ts.all[ID(t.GetNumber())]; p != nil {
		delete(ts.all, ID(t.GetNumber()))
		if ts.charge(t, -1); p.index >= 0 {
			heap.Remove(&ts.queue, p.index)
		}
	}
}

// List returns the pending timers in no particular order.
func (ts *Table) List() []*pb.Timer {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	all := make([]*pb.Timer, 0, len(ts.all))
	for _, p := range ts.all {
		all = append(all, p.Timer)
	}
	return all
}

// Restore replaces the timers with those of a checkpoint.
func (ts *Table) Restore(all []*pb.Timer) {
	ts.mu.Lock()
	ts.all, ts.queue, ts.size, ts.usage = map[ID]*pendingTimer{}, nil, 0, map[uint64]timerUsage{}
	ts.memory.Set(0)
	ts.mu.Unlock()
	logged := map[string]bool{}
	for _, t := range all {
		keys, err := ts.keys(t)
		if err == nil {
			t.Slot = SlotOf(keys)
		}
		if ts.Add(t, err == nil); err != nil && !logged[t.GetMethod()] {
			logged[t.GetMethod()] = true
			ts.log.Error("this release cannot fire a pending timer; keeping the timer",
				"method", t.GetMethod(), "order_num", t.GetScheduledBy(), "err", err)
		}
	}
}

// IsKeyless reports whether the timer's method has no keys.
func IsKeyless(t *pb.Timer) bool { return t.Slot == nil }

// IsIn returns a predicate for the timers of slots.
func IsIn(slots *slot.Set) func(*pb.Timer) bool {
	return func(t *pb.Timer) bool { return !IsKeyless(t) && slots.Has(slot.ID(t.GetSlot()%slot.Count)) }
}

// Filter returns the pending timers that match, in no particular order.
func (ts *Table) Filter(match func(*pb.Timer) bool) (found []*pb.Timer) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	for _, p := range ts.all {
		if match(p.Timer) {
			found = append(found, p.Timer)
		}
	}
	return found
}

// DeleteSlots removes the timers of slots.
func (ts *Table) DeleteSlots(slots *slot.Set) {
	for _, t := range ts.Filter(IsIn(slots)) {
		ts.Remove(t)
	}
}

// Requeue undoes the claims on keyless timers and those of slots, which the primary may have
// refused to fire.
func (ts *Table) Requeue(slots *slot.Set) {
	for _, t := range ts.Filter(func(t *pb.Timer) bool { return IsKeyless(t) || IsIn(slots)(t) }) {
		if _, err := ts.keys(t); err == nil {
			ts.Release(t)
		}
	}
}

// Import adds the timers that entry k brings from another group.
func (ts *Table) Import(moved []*pb.Timer, k orderstate.OrderNum) {
	for i, t := range moved {
		t.Number, t.ScheduledBy = uint64(NewID(k, i)), uint64(k)
		_, err := ts.keys(t)
		ts.Add(t, err == nil)
	}
}

// Next returns when the earliest unclaimed timer is due, in Unix microseconds, or MaxInt64 if
// all are claimed. It returns false if there are no timers.
func (ts *Table) Next() (at int64, ok bool) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if len(ts.queue) == 0 {
		return math.MaxInt64, len(ts.all) > 0
	}
	return ts.queue[0].GetAt(), true
}

// Added returns a channel that is signalled when a new timer is the earliest.
func (ts *Table) Added() <-chan struct{} { return ts.added }

// Claim returns the earliest unclaimed timer that is due at now, or nil. The caller must fire
// it or call Release.
func (ts *Table) Claim(now int64) *pb.Timer {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if len(ts.queue) == 0 || ts.queue[0].GetAt() > now {
		return nil
	}
	return heap.Pop(&ts.queue).(*pendingTimer).Timer
}

// Release undoes Claim, unless the timer has fired or a checkpoint has replaced it.
func (ts *Table) Release(t *pb.Timer) {
	ts.mu.Lock()
	defer ts.mu.Unlock()
	if p := ts.all[ID(t.GetNumber())]; p != nil && p.Timer == t && p.index < 0 {
		heap.Push(&ts.queue, p)
	}
}

// SeqNum returns the sequence number for the log entry that fires t now.
func (ts *Table) SeqNum(t *pb.Timer) orderstate.SeqNum {
	id := ID(t.GetNumber())
	if ts.CheckQuota(t.GetSession(), 0) != nil {
		id |= OverQuota
	}
	return orderstate.SeqNum(id)
}

// Save adds the table's section to h.
func (ts *Table) Save(h *pb.CheckpointHeader) (finish func(), err error) {
	h.Timers = ts.List()
	return nil, nil
}

// Load returns a function that replaces the timers with those of h.
func (ts *Table) Load(h *pb.CheckpointHeader) (apply func(), err error) {
	return func() { ts.Restore(h.GetTimers()) }, nil
}

// Hash captures the timers, and returns a function that writes them in a canonical form.
func (ts *Table) Hash() func(io.Writer) {
	all := ts.List()
	return func(w io.Writer) {
		slices.SortFunc(all, func(a, b *pb.Timer) int { return cmp.Compare(a.GetNumber(), b.GetNumber()) })
		for _, t := range all {
			fmt.Fprintln(w, t.GetNumber(), t.GetAt(), t.GetMethod(), t.GetSession(), len(t.GetMessage()))
			_, _ = w.Write(t.GetMessage())
		}
	}
}

// Package waiters holds, at the primary, the calls that wait after understudy.RetryOnChange.
//
// For example, clients B and C call Acquire, in that order, while client A holds the lock:
//
//  1. Each handler reads the lock's row and returns RetryOnChange. The primary rolls the attempts
//     back, and puts two waiters into the queue for that row.
//  2. A's Release changes the row. The primary wakes only B, whose first attempt was earlier.
//  3. A new Acquire of client D arrives before B's second attempt. The primary delays it, because
//     a steady flow of newcomers would otherwise starve B.
//  4. B takes the lock. D's attempt fails, and D waits behind C.
//
// If B has crashed, its second attempt never arrives, and the primary wakes C after a timeout.
//
// A waiter is the record of an attempt that has ended. It is not replicated, and holds neither a
// key nor a goroutine. To wake it is to send its client a notice, upon which the client makes a new
// call. A needless notice therefore costs only time.
//
// The rank of a writing call is the order number of its first attempt. The client sends it with
// each later attempt, so it survives a failover. Lower ranks go first.
//
// Waiters that have read the same rows form a queue, which decides whom a commit wakes (queue.go).
// A woken writing call has a [Claim], which keeps later calls from overtaking it (claim.go). A new
// primary gathers the waiting calls before it serves any of them (takeover.go).
//
// A line holds the claims on one key of one method, by rank. A newcomer is a call that has not
// waited yet, and so comes last. A queue's baseline is what its latest waiter has read, and the
// queue is stale while the rows differ from that. A handoff is a commit by a call that was woken
// from the queue, like B's in step 4.
//
// test/model/modelcheck/waiters is a model of these rules.
package waiters

import (
	"container/list"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

const (
	// expiryMargin is how long a waiter outlasts its timeout if the client does not cancel it.
	expiryMargin = 10 * time.Second
	// overhead is the memory charged for a waiter and its queue, or for a Claim and its lines,
	// apart from reads and keys.
	overhead = 768
	// maxNotices limits the notices in one message.
	maxNotices = 10_000
)

// A Table holds the waiters of one replica. It is safe for concurrent use, like its Clients.
type Table struct {
	db *tables.DB

	mu     sync.Mutex // guards the fields below, and all that they reach; precedes the DB's lock
	queues map[queueKey]*queue
	lines  map[lineKey]*line
	absent map[absentKey]*Claim // of the woken calls that have not returned
	events uint64               // numbers the events that Claim.blocker compares

	expected expectations
	gathered chan struct{} // closed when the gathering ends; nil if there is none
}

// New returns a Table for the readers of db.
func New(db *tables.DB) *Table {
	return &Table{db: db, queues: map[queueKey]*queue{}, lines: map[lineKey]*line{}, absent: map[absentKey]*Claim{}}
}

// A Call describes a call across its attempts.
type Call struct {
	Method string
	Keys   []string // nil if the call has none
	Rank   uint64   // 0 if the call has not waited yet, or is read-only
}

// size returns the memory to charge for a record of c.
func (c Call) size() int {
	const keyOverhead = 128
	size := overhead
	for _, key := range c.Keys {
		size += keyOverhead + len(key)
	}
	return size
}

// An Attempt describes a run of a handler that has returned understudy.RetryOnChange.
type Attempt struct {
	Call
	ReadOnly bool
	Claim    *Claim        // from Table.Begin; may be nil
	Reads    *tables.Reads // nil if they are unknown
	Timeout  time.Duration
}

type waiter struct {
	call     Call
	client   *Client
	id       uint64
	account  *budget.Account
	charge   admission.Charge
	failures failures
	queue    *queue // nil once it is woken
	baseline int    // the queue's, when the waiter joined it
	element  *list.Element
	expiry   *time.Timer
}

func (w *waiter) rank() uint64 { return w.call.Rank }

// A Client holds the waiters of one session stream. A nil Client has none.
type Client struct {
	table    *Table
	notify   func()
	hasWoken atomic.Bool

	waiting, woken map[uint64]*waiter // by call ID; nil after Close
	responseTime   time.Duration      // from the last wake-up to the return of its call
}

// NewClient returns a Client that calls notify, which must not block, when TakeWoken has a result.
func (t *Table) NewClient(notify func()) *Client {
	return &Client{table: t, notify: notify, waiting: map[uint64]*waiter{}, woken: map[uint64]*waiter{}}
}

// Add makes the call with the given ID wait, in place of any earlier attempt. A writing attempt
// must still hold its keys. Add returns a status if the waiter does not fit the caller's share.
func (c *Client) Add(id uint64, a Attempt, caller *admission.Account) error {
	t := c.table
	key := queueKey{method: a.Method, slot: -1}
	if a.Reads != nil {
		key.reads = a.Reads.Key()
	}
	if len(a.Keys) > 0 {
		key.slot = int(slot.Of(a.Keys[0]))
	}

	w := &waiter{call: a.Call, client: c, id: id, account: &caller.Parked}
	if err := c.add(w, key, a, caller); err != nil {
		return err
	}

	// No commit would wake a call whose reads are unknown. A read-only attempt holds no keys, so
	// the change that it waits for may have come before its registration.
	if a.Reads == nil || t.db.IsOutdated(a.Reads) {
		w.wakeUp()
	}
	return nil
}

func (c *Client) add(w *waiter, key queueKey, a Attempt, caller *admission.Account) error {
	t := c.table
	t.mu.Lock()
	defer t.mu.Unlock()
	c.remove(w.id)
	if c.waiting == nil {
		return nil // c is closed
	}

	size := a.size() + 2*len(key.reads)
	if err := caller.Admit(size); err != nil {
		return err
	}
	c.waiting[w.id] = w
	w.charge.Set(w.account, size)
	w.failures = a.Claim.recordFailure()
	if a.Reads != nil {
		t.queueFor(key, a, w.account).add(w)
		w.expiry = time.AfterFunc(a.Timeout+expiryMargin, w.wakeUp)
	}
	return nil
}

// wakeUp wakes w, unless it no longer waits. It acquires the Table's lock.
func (w *waiter) wakeUp() {
	w.client.table.mu.Lock()
	defer w.client.table.mu.Unlock()
	if w.client.waiting[w.id] == w {
		w.wake()
	}
}

func (w *waiter) wake() {
	c := w.client
	if w.call.Rank != 0 {
		c.table.awaitReturn(w)
	}
	w.leaveQueue()
	delete(c.waiting, w.id)
	c.woken[w.id] = w
	c.hasWoken.Store(true)
	c.notify()
}

func (w *waiter) leaveQueue() {
	q := w.queue
	w.queue = nil
	if q == nil {
		return
	}
	w.expiry.Stop()
	q.waiters.Remove(w.element)
	q.dropIfUnused()
}

func (c *Client) remove(id uint64) {
	for _, waiters := range [...]map[uint64]*waiter{c.waiting, c.woken} {
		if w := waiters[id]; w != nil {
			w.leaveQueue()
			delete(waiters, id)
			w.charge.Free()
		}
	}
}

// IsEmpty reports whether the client has no waiter.
func (c *Client) IsEmpty() bool {
	if c == nil {
		return true
	}
	c.table.mu.Lock()
	defer c.table.mu.Unlock()
	return len(c.waiting)+len(c.woken) == 0
}

// Cancel removes the waiters of the given calls, if there are any.
func (c *Client) Cancel(ids []uint64) {
	if c == nil || len(ids) == 0 {
		return
	}
	c.table.mu.Lock()
	defer c.table.mu.Unlock()
	for _, id := range ids {
		c.remove(id)
	}
}

// TakeWoken removes woken waiters and returns their call IDs.
func (c *Client) TakeWoken() (ids []uint64) {
	if c == nil || !c.hasWoken.Load() {
		return nil
	}
	c.table.mu.Lock()
	defer c.table.mu.Unlock()
	for id := range c.woken {
		if len(ids) == maxNotices {
			c.notify()
			break
		}
		ids = append(ids, id)
		c.remove(id)
	}
	c.hasWoken.Store(len(c.woken) > 0)
	slices.Sort(ids)
	return ids
}

// Close removes all waiters, and makes Add do nothing. A client wakes its own calls when it gets a
// new stream.
func (c *Client) Close() {
	if c == nil {
		return
	}
	c.table.mu.Lock()
	defer c.table.mu.Unlock()
	for _, waiters := range [...]map[uint64]*waiter{c.waiting, c.woken} {
		for id := range waiters {
			c.remove(id)
		}
	}
	c.waiting = nil
	c.woken = nil
}

// WakeMoved wakes the waiters that a change of the group's slots may affect.
func (t *Table) WakeMoved(owned *slot.Share) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for key, q := range t.queues {
		isKeyless := key.slot < 0
		hasLeft := !isKeyless && owned != nil && !owned.Has(slot.ID(key.slot))
		if isKeyless || hasLeft {
			q.wake(q.waiters.Len())
		}
	}
}

type ranked interface{ rank() uint64 }

// insertByRank inserts v into l, which is sorted by rank, after the elements of the same rank. It
// takes constant time near either end.
func insertByRank(l *list.List, v ranked) *list.Element {
	front := l.Front()
	for back := l.Back(); back != nil; back = back.Prev() {
		if back.Value.(ranked).rank() <= v.rank() {
			return l.InsertAfter(v, back)
		}
		if front.Value.(ranked).rank() > v.rank() {
			return l.InsertBefore(v, front)
		}
		front = front.Next()
	}
	return l.PushBack(v)
}

// Package waiters holds, at the primary, the calls that wait after understudy.RetryOnChange.
//
// A waiter is the record of an attempt that has ended. It is not replicated, and holds neither a
// key nor a goroutine. To wake it is to send its client a notice, upon which the client makes a new
// call. A needless notice therefore costs only time.
//
// Waiters that have read the same rows form a queue. A commit wakes one of them for each row that
// it makes differ from what they have read, so one job wakes one worker, and the worker that takes
// the job wakes nobody. While the rows still differ, a timer wakes more. All waiters of a read-only
// method wake at once, because none of them can undo the change. test/model/modelcheck/waiters is a
// model of these rules.
package waiters

import (
	"container/list"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

const (
	// wakeInterval is how long rows may differ before further waiters are woken. Their number
	// doubles each time, so that many dead clients delay a live one only briefly.
	wakeInterval = 50 * time.Millisecond
	// expiryMargin is how long a waiter outlasts its timeout if the client does not cancel it.
	expiryMargin = 10 * time.Second
	// overhead is the memory charged for a waiter and its queue, apart from its reads.
	overhead = 640
	// maxNotices limits the notices in one message.
	maxNotices = 10_000
)

// A Table holds the waiters of one replica. It is safe for concurrent use, like its Clients.
type Table struct {
	db *tables.DB

	mu     sync.Mutex // guards the fields below, the queues and the Clients; precedes the DB's lock
	queues map[queueKey]*queue
}

// New returns a Table for the readers of db.
func New(db *tables.DB) *Table { return &Table{db: db, queues: map[queueKey]*queue{}} }

// An Attempt describes a run of a handler that has returned understudy.RetryOnChange.
type Attempt struct {
	Method   string
	ReadOnly bool
	Keys     []string      // nil if the call has none
	Reads    *tables.Reads // nil if they are unknown
	Timeout  time.Duration
}

type queueKey struct {
	method, reads string
	slot          int // negative for calls without keys
}

type queue struct {
	key      queueKey
	readOnly bool
	watch    *tables.Watch
	waiters  list.List   // of *waiter, oldest first
	timer    *time.Timer // nil unless watch is stale
}

type waiter struct {
	client  *Client
	id      uint64
	charge  admission.Charge
	queue   *queue // nil once it is woken
	element *list.Element
	expiry  *time.Timer
}

// A Client holds the waiters of one session stream. A nil Client has none.
type Client struct {
	table    *Table
	notify   func()
	hasWoken atomic.Bool

	waiting, woken map[uint64]*waiter // by call ID; nil after Close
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
	w := &waiter{client: c, id: id}
	if err := c.add(w, key, a, caller); err != nil {
		return err
	}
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
		return nil
	}
	size := overhead + 2*len(key.reads)
	if err := caller.Admit(size); err != nil {
		return err
	}
	c.waiting[w.id] = w
	w.charge.Set(&caller.Parked, size)
	if a.Reads == nil {
		return nil
	}
	if q := t.queues[key]; q != nil && q.watch.IsStale() { // the change has not satisfied this call
		q.wake(q.waiters.Len())
	}
	q := t.queues[key]
	if q == nil {
		q = &queue{key: key, readOnly: a.ReadOnly}
		q.watch = t.db.Watch(a.Reads, &caller.Parked, func(changes int) { t.handleCommit(q, changes) })
		t.queues[key] = q
	}
	w.queue = q
	w.element = q.waiters.PushBack(w)
	w.expiry = time.AfterFunc(a.Timeout+expiryMargin, w.wakeUp)
	return nil
}

func (t *Table) handleCommit(q *queue, changes int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if q.readOnly && changes > 0 {
		changes = q.waiters.Len()
	}
	q.wake(changes)
	if q.waiters.Len() == 0 || !q.watch.IsStale() {
		q.stopTimer()
	} else if q.timer == nil {
		t.wakeLater(q, 1)
	}
}

// wakeLater wakes n waiters of a stale queue after wakeInterval, and then twice as many.
func (t *Table) wakeLater(q *queue, n int) {
	var timer *time.Timer
	timer = time.AfterFunc(wakeInterval, func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		if q.timer != timer {
			return
		}
		q.wake(n)
		if q.waiters.Len() > 0 {
			t.wakeLater(q, 2*n)
		}
	})
	q.timer = timer
}

func (q *queue) stopTimer() {
	if q.timer != nil {
		q.timer.Stop()
		q.timer = nil
	}
}

// wake wakes the n oldest waiters.
func (q *queue) wake(n int) {
	for range min(n, q.waiters.Len()) {
		q.waiters.Front().Value.(*waiter).wake()
	}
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
	if q.waiters.Len() == 0 {
		q.watch.Stop()
		q.stopTimer()
		delete(w.client.table.queues, q.key)
	}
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
		if key.slot < 0 || owned != nil && !owned.Has(slot.ID(key.slot)) {
			q.wake(q.waiters.Len())
		}
	}
}

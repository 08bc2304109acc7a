package executor

import (
	"container/list"
	"context"
	"slices"
	"sync"
	"sync/atomic"
)

// sequencer is a cancelable FIFO readers-writer lock that records its holders for the watchdog.
type sequencer struct {
	mu    sync.Mutex // guards queue
	queue queue

	// For the watchdog: the running method, and the number of methods started so far.
	method  atomic.Pointer[string]
	entered atomic.Uint64
}

// acquire waits for the turn, or until ctx is done. The queue returns no waiter if the turn was
// free.
func (s *sequencer) acquire(ctx context.Context) error {
	s.mu.Lock()
	w := s.queue.acquire()
	s.mu.Unlock()
	if w == nil {
		return nil
	}
	return s.wait(ctx, w, s.free)
}

func (s *sequencer) free() {
	s.method.Store(nil)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.queue.free()
}

// acquireRead waits for shared access behind any queued turns, or until ctx is done. The caller
// must pass slot to endRead.
func (s *sequencer) acquireRead(ctx context.Context, method *string) (slot int, err error) {
	s.mu.Lock()
	slot, w := s.queue.acquireRead(method)
	s.mu.Unlock()
	if w == nil {
		return slot, nil
	}
	err = s.wait(ctx, w, func() { s.endRead(w.slot) })
	return w.slot, err
}

// tryAcquireRead is like acquireRead, but fails instead of waiting. It does not overtake waiters,
// because readers could otherwise starve a turn.
func (s *sequencer) tryAcquireRead(method *string) (slot int, ok bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.queue.busy || s.queue.waiting.Len() > 0 {
		return 0, false
	}
	return s.queue.addReader(method), true
}

func (s *sequencer) endRead(slot int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.queue.endRead(slot)
}

// wait blocks until w is granted access or ctx is done.
func (s *sequencer) wait(ctx context.Context, w *waiter, free func()) error {
	select {
	case <-w.granted:
		return nil
	case <-ctx.Done():
	}
	s.mu.Lock()
	removed := s.queue.remove(w)
	s.mu.Unlock()
	if !removed { // the grant raced with the cancellation
		free()
	}
	return ctx.Err()
}

// queue is the lock state of a sequencer. It is not safe for concurrent use.
type queue struct {
	busy    bool // the turn is held
	readers int  // number of active readers
	slots   []readerSlot
	unused  []int     // indexes of unused slots
	polls   uint64    // number of calls to slow
	waiting list.List // of *waiter
}

type waiter struct {
	readMethod *string       // nil if waiting for an exclusive turn
	slot       int           // set when a reader is granted access
	granted    chan struct{} // closed when access is granted
	element    *list.Element // in queue.waiting
}

// readerSlot describes an active reader for the watchdog.
type readerSlot struct {
	method *string // nil if the slot is unused
	since  uint64  // queue.polls when the read started
}

// acquire takes the turn and returns nil, or enqueues and returns a waiter.
func (q *queue) acquire() *waiter {
	if q.busy || q.readers > 0 {
		return q.enqueue(nil)
	}
	q.busy = true
	return nil
}

func (q *queue) free() {
	q.busy = false
	q.grant()
}

// acquireRead admits a reader, or enqueues and returns a waiter.
func (q *queue) acquireRead(method *string) (slot int, w *waiter) {
	if q.busy || q.waiting.Len() > 0 {
		return 0, q.enqueue(method)
	}
	return q.addReader(method), nil
}

// addReader grants shared access, and records the method in a free slot for the watchdog.
func (q *queue) addReader(method *string) (slot int) {
	q.readers++
	if n := len(q.unused); n > 0 {
		slot = q.unused[n-1]
		q.unused = q.unused[:n-1]
	} else {
		slot = len(q.slots)
		q.slots = append(q.slots, readerSlot{})
	}
	q.slots[slot] = readerSlot{method, q.polls}
	return slot
}

func (q *queue) endRead(slot int) {
	q.readers--
	q.slots[slot].method = nil
	q.unused = append(q.unused, slot)
	q.grant()
}

func (q *queue) enqueue(readMethod *string) *waiter {
	w := &waiter{readMethod: readMethod, granted: make(chan struct{})}
	w.element = q.waiting.PushBack(w)
	return w
}

// remove dequeues w. It returns false if w has already been granted access.
func (q *queue) remove(w *waiter) bool {
	select {
	case <-w.granted:
		return false
	default:
	}
	q.waiting.Remove(w.element)
	q.grant() // readers queued behind w may now proceed
	return true
}

// grant admits the head of the queue: one turn, or all readers before the next turn. q.busy means
// that a turn holds the lock exclusively, and only a reader has a readMethod.
func (q *queue) grant() {
	for !q.busy && q.waiting.Len() > 0 {
		w := q.waiting.Front().Value.(*waiter)
		switch {
		case w.readMethod != nil:
			w.slot = q.addReader(w.readMethod)
		case q.readers > 0:
			return
		default:
			q.busy = true
		}
		q.waiting.Remove(w.element)
		close(w.granted)
	}
}

// slow returns the methods of the readers that were already active at the previous call. An unused
// slot has no method. since is the number of calls before the read began, so a difference of 2
// spans a whole interval.
func (q *queue) slow() (methods []string) {
	q.polls++
	for _, p := range q.slots {
		if p.method != nil && q.polls-p.since >= 2 && !slices.Contains(methods, *p.method) {
			methods = append(methods, *p.method)
		}
	}
	return methods
}

func (s *sequencer) slowReads() (methods []string, waiting int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.queue.slow(), s.queue.waiting.Len()
}

// setExecuting records the running method for the watchdog.
func (s *sequencer) setExecuting(method *string) {
	s.entered.Add(1)
	s.method.Store(method)
}

func (s *sequencer) executing() string {
	if m := s.method.Load(); m != nil {
		return *m
	}
	return ""
}

// anyReader returns the method of an active reader, or "".
func (s *sequencer) anyReader() string {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, slot := range s.queue.slots {
		if slot.method != nil && *slot.method != "" {
			return *slot.method
		}
	}
	return ""
}

// watch implements App.WatchTurns. A method is slow if it is running, and none has started since
// the previous poll.
func (s *sequencer) watch() (slow func() (method string, ok bool)) {
	var before uint64
	return func() (string, bool) {
		method := s.method.Load() // load first, because setExecuting stores it last
		turn := s.entered.Load()
		same := turn == before
		before = turn
		if method == nil || !same {
			return "", false
		}
		return *method, true
	}
}

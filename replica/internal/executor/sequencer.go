package executor

import (
	"container/list"
	"context"
	"slices"
	"sync"
	"sync/atomic"
)

// sequencer grants turns, one at a time, in the order of reception (¶42), and between them to
// read-only methods, to any number at once. The wait of whoever gives up costs the others nothing;
// without contention a turn costs one mutex.
type sequencer struct {
	mu    sync.Mutex // guards queue
	queue queue

	// For the watchdog: what the turn executes, and how many turns have executed something.
	method  atomic.Pointer[string]
	entered atomic.Uint64
}

// take waits for a turn; ctx may end the wait, with its cause.
func (s *sequencer) acquire(ctx context.Context) error {
	s.mu.Lock()
	w := s.queue.acquire()
	s.mu.Unlock()
	if w == nil {
		return nil
	}
	return s.wait(ctx, w, s.release)
}

// end ends a turn.
func (s *sequencer) release() {
	s.method.Store(nil)
	s.mu.Lock()
	defer s.mu.Unlock()
	s.queue.release()
}

// read waits until no turn is taken; who waits for one already comes first. ctx may end the wait,
// with its cause. endRead wants the place that is returned.
func (s *sequencer) acquireRead(ctx context.Context, method *string) (slot int, err error) {
	s.mu.Lock()
	slot, w := s.queue.acquireRead(method)
	s.mu.Unlock()
	if w == nil {
		return slot, nil
	}
	err = s.wait(ctx, w, func() { s.releaseRead(w.slot) })
	return w.slot, err
}

// endRead ends a read.
func (s *sequencer) releaseRead(slot int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.queue.releaseRead(slot)
}

// wait waits until w is granted; end ends what was.
func (s *sequencer) wait(ctx context.Context, w *waiter, release func()) error {
	select {
	case <-w.granted:
		return nil
	case <-ctx.Done():
	}
	s.mu.Lock()
	removed := s.queue.remove(w)
	s.mu.Unlock()
	if !removed { // granted at the same time: pass it on
		release()
	}
	return ctx.Err()
}

// queue says who has the turn, who reads, and who waits. It isn't safe for concurrent use.
type queue struct {
	busy    bool         // a turn is taken
	readers int          // that read now
	slots   []readerSlot // of the readers
	free    []int        // places that nobody has
	polls   uint64       // the watchdog has taken so many at the readers
	waiting list.List    // of *waiter
}

type waiter struct {
	readMethod *string       // nil: it waits for a turn
	slot       int           // the reader's place, once it is granted
	granted    chan struct{} // closed then
	element    *list.Element // in the queue
}

// place is one reader's, for the watchdog.
type readerSlot struct {
	method *string // nil: free
	since  uint64  // looks
}

// take takes a turn, or returns who waits for one.
func (q *queue) acquire() *waiter {
	if q.busy || q.readers > 0 {
		return q.enqueue(nil)
	}
	q.busy = true
	return nil
}

func (q *queue) release() {
	q.busy = false
	q.grant()
}

// read gives a reader its place, or returns who waits for one.
func (q *queue) acquireRead(method *string) (slot int, w *waiter) {
	if q.busy || q.waiting.Len() > 0 {
		return 0, q.enqueue(method)
	}
	return q.addReader(method), nil
}

// enter gives a reader its place.
func (q *queue) addReader(method *string) (slot int) {
	q.readers++
	if n := len(q.free); n > 0 {
		slot, q.free = q.free[n-1], q.free[:n-1]
	} else {
		slot, q.slots = len(q.slots), append(q.slots, readerSlot{})
	}
	q.slots[slot] = readerSlot{method, q.polls}
	return slot
}

func (q *queue) releaseRead(slot int) {
	q.readers--
	q.slots[slot].method = nil
	q.free = append(q.free, slot)
	q.grant()
}

func (q *queue) enqueue(readMethod *string) *waiter {
	w := &waiter{readMethod: readMethod, granted: make(chan struct{})}
	w.element = q.waiting.PushBack(w)
	return w
}

// leave takes out who waits; it says false of one who was granted.
func (q *queue) remove(w *waiter) bool {
	select {
	case <-w.granted:
		return false
	default:
	}
	q.waiting.Remove(w.element)
	q.grant() // those behind may have waited for this one only
	return true
}

// grant lets those in who have waited longest: one turn, or reads up to the next turn.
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

// slow names the methods of readers that read already when it was called the last time but one.
func (q *queue) slow() (methods []string) {
	q.polls++
	for _, p := range q.slots {
		if p.method != nil && q.polls-p.since >= 2 && !slices.Contains(methods, *p.method) {
			methods = append(methods, *p.method)
		}
	}
	return methods
}

// slowReads names the methods of readers that read already when it was called the last time but
// one, and says how many turns and reads wait.
func (s *sequencer) slowReads() (methods []string, waiting int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.queue.slow(), s.queue.waiting.Len()
}

// running notes what the turn executes, for the watchdog.
func (s *sequencer) setExecuting(method *string) {
	s.entered.Add(1)
	s.method.Store(method)
}

// executes names what the turn executes; empty if it executes nothing.
func (s *sequencer) executing() string {
	if m := s.method.Load(); m != nil {
		return *m
	}
	return ""
}

// watch returns a function that names the method of a turn which was executing already when it was
// called the last time.
func (s *sequencer) watch() (slow func() (method string, ok bool)) {
	var before uint64
	return func() (string, bool) {
		method := s.method.Load() // first: a turn is counted before it names its method
		turn := s.entered.Load()
		same := turn == before
		before = turn
		if method == nil || !same {
			return "", false
		}
		return *method, true
	}
}

package disk

import (
	"context"
	"sync"
	"time"
)

// maxQueuedBytes is the size of the queued records above which writeLoop writes them, even if no
// caller has requested a sync.
const maxQueuedBytes = 1 << 20

// queue buffers entries for the writer, which is Journal.writeLoop, and tracks which entries are
// durable.
type queue struct {
	failure *failure

	mu       sync.Mutex
	entries  []entry       // not yet taken by the writer
	bytes    int           // total size of entries
	hasState bool          // records are dropped until the first Reset
	last     uint64        // number of the last appended entry
	durable  uint64        // number of the last durable entry
	advanced chan struct{} // closed when durable advances; nil without waiters
	timerSet bool          // flushTimer was started since the last stopFlushTimer

	flushTimer    *time.Timer   // wakes flushLoop
	syncRequested chan struct{} // capacity 1; wakes writeLoop
}

// entry is a queued record or metadata change. Both kinds are numbered in one sequence.
type entry struct {
	record [][]byte // the record is the concatenation of these slices
	change *change
}

// change is an update of the journal's metadata. It syncs all earlier records, even at Async.
type change struct {
	state *state // nil if the metadata stays the same
}

// newQueue returns an empty queue for a log whose records up to the number last are durable.
// hasState is false if the journal has never been reset.
func newQueue(f *failure, hasState bool, last uint64) *queue {
	q := &queue{
		failure: f, hasState: hasState, last: last, durable: last,
		flushTimer: time.NewTimer(flushInterval), syncRequested: make(chan struct{}, 1),
	}
	q.stopFlushTimer() // the first entry starts the timer
	return q
}

// signal wakes the receiver of c, unless a signal is pending already. It never blocks.
func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// add appends a record, and returns its number. Before the first Reset the journal has no state to
// which the record could apply. add then drops the record, and returns the number of the last
// entry.
func (q *queue) add(record [][]byte) uint64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	if !q.hasState {
		return q.last
	}
	return q.append(entry{record: record})
}

// append assigns e the next number and returns it. Unless the journal has failed, append queues e
// and schedules its write. The caller holds mu.
func (q *queue) append(e entry) uint64 {
	q.last++
	if q.failure.get() != nil { // no writer would take e, so the queue would grow without limit
		return q.last
	}

	q.entries = append(q.entries, e)
	for _, part := range e.record {
		q.bytes += len(part)
	}

	// Start the timer that syncs e, unless it is running already. If each entry restarted it, a
	// steady stream of entries would postpone the sync forever.
	if !q.timerSet {
		q.timerSet = true
		q.flushTimer.Reset(flushInterval / 2) // leave time for the sync itself
	}

	// Write a large batch early, so that it does not accumulate in memory.
	if q.bytes > maxQueuedBytes {
		signal(q.syncRequested)
	}
	return q.last
}

// addChange appends a metadata change, and returns its number. It calls build with that number to
// create the change, because the new state can contain the number. build runs with mu held.
func (q *queue) addChange(build func(number uint64) *change) uint64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.hasState = true // a journal's first change is always a Reset
	return q.append(entry{change: build(q.last + 1)})
}

// requestSync wakes the writer if entries are queued.
func (q *queue) requestSync() {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.entries) > 0 {
		signal(q.syncRequested)
	}
}

// stopFlushTimer stops flushTimer until the next entry is appended. flushLoop will not wake for the
// entries that are queued already, so the caller must ensure that they get synced.
func (q *queue) stopFlushTimer() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.flushTimer.Stop()
	q.timerSet = false
}

// take empties the queue, and returns its entries and the number of the last one. spare is a slice
// that the caller no longer uses. The queue stores later entries in it, to save allocations.
func (q *queue) take(spare []entry) (entries []entry, last uint64) {
	q.mu.Lock()
	defer q.mu.Unlock()
	entries = q.entries
	q.entries = spare[:0]
	q.bytes = 0
	return entries, q.last
}

// setDurable records that the entries up to a number are durable, and wakes the waiters.
func (q *queue) setDurable(upTo uint64) {
	q.mu.Lock()
	defer q.mu.Unlock()

	// The journal may have failed during the write, for example because a file was replaced. The
	// entries may then be lost, and must not be acknowledged.
	if q.failure.get() != nil {
		return
	}

	q.durable = upTo
	if q.advanced != nil {
		close(q.advanced)
		q.advanced = nil
	}
}

// durableUpTo returns the number of the last durable entry.
func (q *queue) durableUpTo() uint64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.durable
}

// flush requests a sync, and blocks until all appended entries are durable. It returns the
// journal's error if the journal is closed or fails.
func (q *queue) flush() error { return q.flushContext(context.Background()) }

// flushContext is like flush, but returns the cause of ctx if that ends first.
func (q *queue) flushContext(ctx context.Context) error {
	q.mu.Lock()
	last := q.last
	durable := q.durable
	q.mu.Unlock()

	if last == durable { // there is nothing to wait for
		return q.failure.get()
	}

	q.requestSync()
	_, err := q.waitDurable(ctx, last-1) // returns once last is durable
	return err
}

// waitDurable blocks until the highest durable number exceeds above, and returns that number. It
// fails if the journal fails or ctx ends first.
func (q *queue) waitDurable(ctx context.Context, above uint64) (uint64, error) {
	for {
		if err := q.failure.get(); err != nil {
			return 0, err
		}

		// Read the number and the channel under one lock. If setDurable ran between the two reads,
		// this goroutine would miss its wake-up.
		q.mu.Lock()
		durable := q.durable
		if q.advanced == nil {
			q.advanced = make(chan struct{})
		}
		advanced := q.advanced
		q.mu.Unlock()

		if durable > above {
			return durable, nil
		}

		select {
		case <-advanced:
		case <-q.failure.done: // the next iteration returns the error
		case <-ctx.Done():
			return 0, context.Cause(ctx)
		}
	}
}

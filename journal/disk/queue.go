package disk

import (
	"context"
	"sync"
)

// queue has what was appended, and how far that has come.
type queue struct {
	failure *failure

	mu       sync.Mutex
	entries  []entry // that nobody writes yet
	bytes    int     // of these
	hasState bool    // there is a state: without one nobody needs a record
	last     uint64  // number of the last one that was appended
	durable  uint64
	advanced chan struct{} // closed when durable moves; nil: nobody waits

	filled, syncRequested chan struct{} // capacity 1: there are entries; somebody waits for them
}

// entry is a record, or a change of the state, which has a number, too.
type entry struct {
	record [][]byte // in parts
	change *change
}

// change replaces the state, and forgets the records up to a number.
type change struct {
	state []byte
	upTo  uint64
}

func newQueue(f *failure, hasState bool, last uint64) *queue {
	return &queue{
		failure: f, hasState: hasState, last: last, durable: last,
		filled: make(chan struct{}, 1), syncRequested: make(chan struct{}, 1),
	}
}

func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// add appends a record, and returns its number.
func (q *queue) add(record [][]byte) uint64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	if !q.hasState {
		return q.last
	}
	return q.append(entry{record: record})
}

// append is called with mu. What nobody will write isn't kept.
func (q *queue) append(e entry) uint64 {
	q.last++
	if q.failure.get() != nil {
		return q.last
	}
	q.entries = append(q.entries, e)
	for _, part := range e.record {
		q.bytes += len(part)
	}
	if len(q.entries) == 1 {
		signal(q.filled)
	}
	if q.bytes > maxPackSize {
		signal(q.syncRequested)
	}
	return q.last
}

// adds appends a change, which knows the number that it has.
func (q *queue) addChange(c func(number uint64) *change) uint64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.hasState = true
	return q.append(entry{change: c(q.last + 1)})
}

// hurries asks for what is there to be written now.
func (q *queue) requestSync() {
	q.mu.Lock()
	defer q.mu.Unlock()
	if len(q.entries) > 0 {
		signal(q.syncRequested)
	}
}

// take returns what there is to write, and the number of the first entry. into is used again.
func (q *queue) take(into []entry) (entries []entry, first uint64) {
	q.mu.Lock()
	defer q.mu.Unlock()
	entries, q.entries, q.bytes = q.entries, into[:0], 0
	return entries, q.last + 1 - uint64(len(entries))
}

// isDurable notes that the entries up to a number are.
func (q *queue) setDurable(upTo uint64) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.failure.get() != nil { // before that was noted, nobody knows
		return
	}
	q.durable = upTo
	if q.advanced != nil {
		close(q.advanced)
		q.advanced = nil
	}
}

// upTo is the number up to which entries are durable.
func (q *queue) durableUpTo() uint64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.durable
}

// flush waits until all that was appended is durable.
func (q *queue) flush() error {
	q.mu.Lock()
	last, durable := q.last, q.durable
	q.mu.Unlock()
	if last == durable {
		return q.failure.get()
	}
	q.requestSync()
	_, err := q.waitDurable(context.Background(), last-1)
	return err
}

// waits waits until more than the entries up to above are durable.
func (q *queue) waitDurable(ctx context.Context, above uint64) (uint64, error) {
	for {
		if err := q.failure.get(); err != nil {
			return 0, err
		}
		q.mu.Lock()
		durable := q.durable
		if q.advanced == nil {
			q.advanced = make(chan struct{})
		}
		moved := q.advanced
		q.mu.Unlock()
		if durable > above {
			return durable, nil
		}
		select {
		case <-moved:
		case <-q.failure.done:
		case <-ctx.Done():
			return 0, context.Cause(ctx)
		}
	}
}

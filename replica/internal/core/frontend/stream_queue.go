package frontend

import (
	"io"
	"sync"
	"time"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// readQueue holds the flow control state of a read-only streaming call: the requests that the
// handler has not received, and the responses for which the client has not given credit. It lets
// one goroutine read the RPC at all times, so that neither direction blocks the other. It is safe
// for concurrent use.
type readQueue struct {
	memory *admission.Holding // constant

	mu      sync.Mutex // guards the fields below; the member's mutex may follow it
	changed sync.Cond
	err     error // set when the call has ended

	requests      []queuedRequest
	requestWindow wire.Window
	newest        uint64        // the number of the last request that has arrived
	closed        bool          // the client has called CloseSend
	closedAt      time.Duration // when that arrived
	last          []byte        // see understudy.LastDelivered
	lastSize      int           // as charged
	hasLast       bool

	responses      []sentResponse
	responseWindow wire.Window
	credited       uint64 // the last response that the client has read
}

type queuedRequest struct {
	number  uint64
	message []byte
	arrived time.Duration // on the member's clock
}

type sentResponse struct {
	number uint64
	cost   int
}

func newReadQueue(memory *admission.Holding) *readQueue {
	q := &readQueue{memory: memory}
	q.changed.L = &q.mu
	return q
}

// update runs f under the lock, unless the call has ended. It then wakes the waiters.
func (q *readQueue) update(f func() error) error {
	defer q.changed.Broadcast()
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.err != nil {
		return q.err
	}
	return f()
}

// await blocks until ready, which runs under the lock, returns true or the call ends.
func (q *readQueue) await(ready func() bool) error {
	q.mu.Lock()
	defer q.mu.Unlock()
	for q.err == nil && !ready() {
		q.changed.Wait()
	}
	return q.err
}

// stop discards the queued messages, and makes all methods return err. Later calls have no effect.
func (q *readQueue) stop(err error) {
	_ = q.update(func() error {
		q.err = err
		for _, r := range q.requests {
			q.memory.Add(-executor.QueuedSize(r.message))
		}
		q.memory.Add(-q.lastSize)
		q.requests = nil
		q.last = nil
		return nil
	})
}

// putRequest queues a request. It fails if the client has exceeded its window.
func (q *readQueue) putRequest(r queuedRequest) error {
	return q.update(func() error {
		if q.requestWindow.IsFull() {
			return executor.ErrWindowExceeded
		}
		q.requests = append(q.requests, r)
		q.newest = r.number
		q.requestWindow.Used += wire.WindowCost(len(r.message))
		q.memory.Add(executor.QueuedSize(r.message))
		return nil
	})
}

// newestRequest returns the number of the last request that has arrived.
func (q *readQueue) newestRequest() uint64 {
	q.mu.Lock()
	defer q.mu.Unlock()
	return q.newest
}

// closeRequests makes takeRequest return io.EOF after the queued requests.
func (q *readQueue) closeRequests(now time.Duration) error {
	return q.update(func() error {
		q.closed = true
		q.closedAt = now
		return nil
	})
}

// isReadable reports whether takeRequest would return without waiting.
func (q *readQueue) isReadable() bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	return len(q.requests) > 0 || q.closed || q.err != nil
}

// takeRequest waits for the next request. It returns io.EOF once the client has closed its side and
// the queue is empty. next then has only the time at which that arrived.
func (q *readQueue) takeRequest() (next queuedRequest, err error) {
	if err := q.await(func() bool { return len(q.requests) > 0 || q.closed }); err != nil {
		return next, err
	}
	err = q.update(func() error {
		if len(q.requests) == 0 {
			next.arrived = q.closedAt
			return io.EOF
		}
		next = q.requests[0]
		q.requests[0] = queuedRequest{}
		q.requests = q.requests[1:]
		q.requestWindow.Used -= wire.WindowCost(len(next.message))
		q.memory.Add(-executor.QueuedSize(next.message))
		return nil
	})
	return next, err
}

// putLast stores the last response that the client has received from a former primary. It also
// charges the bytes that decoding will add.
func (q *readQueue) putLast(message []byte, expansion int) error {
	return q.update(func() error {
		q.memory.Add(-q.lastSize)
		q.lastSize = len(message) + expansion
		q.memory.Add(q.lastSize)
		q.last = message
		q.hasLast = true
		return nil
	})
}

// awaitLast waits for the message of putLast.
func (q *readQueue) awaitLast() (message []byte, err error) {
	err = q.await(func() bool {
		message = q.last
		return q.hasLast
	})
	return message, err
}

// awaitWindow blocks while the window of the responses is full, and returns its free bytes.
// Meanwhile it charges the bytes of the message that waits.
func (q *readQueue) awaitWindow(waiting int) (free int, err error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.responseWindow.IsFull() {
		q.memory.Block()
		q.memory.Add(waiting)
		for q.err == nil && q.responseWindow.IsFull() {
			q.changed.Wait()
		}
		q.memory.Add(-waiting)
		q.memory.Unblock()
	}
	return wire.WindowSize - q.responseWindow.Used, q.err
}

// recordResponse adds a sent response to the window, unless its credit has already arrived. The
// window limits the responses that the client has not read, and a credit reports that it has read
// those up to q.credited.
func (q *readQueue) recordResponse(number uint64, cost int) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if number > q.credited {
		q.responses = append(q.responses, sentResponse{number, cost})
		q.responseWindow.Used += cost
	}
}

// credit removes the responses up to a number from the window. The client has read them, so the
// handler may send more.
func (q *readQueue) credit(upTo uint64) error {
	return q.update(func() error {
		q.credited = max(q.credited, upTo)
		for len(q.responses) > 0 && q.responses[0].number <= upTo {
			q.responseWindow.Used -= q.responses[0].cost
			q.responses = q.responses[1:]
		}
		return nil
	})
}

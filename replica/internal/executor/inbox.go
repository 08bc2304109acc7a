package executor

import (
	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// inbox queues a stream's client messages until the handler receives them. It is guarded by the
// turn.
type inbox struct {
	queue   []queued
	size    int             // flow control cost of queue
	account *budget.Account // charged with size
	closed  bool            // no more messages are accepted
	reader  *coroutine      // blocked in Recv, or nil
}

// queued is a client message with its sequence number in the stream.
type queued struct {
	number  uint64
	message []byte
}

// fits reports whether message is within the client's flow control window.
func (in *inbox) fits(message []byte) bool {
	return len(in.queue) == 0 || in.size+wire.WindowCost(len(message)) <= wire.Window
}

func (in *inbox) put(number uint64, message []byte) {
	in.queue = append(in.queue, queued{number, message})
	in.size += wire.WindowCost(len(message))
	in.account.Add(wire.WindowCost(len(message)))
}

func (in *inbox) take() queued {
	next := in.queue[0]
	in.queue[0] = queued{}
	switch {
	case len(in.queue) > 1:
		in.queue = in.queue[1:]
	case cap(in.queue) > 1: // release the array after a burst
		in.queue = nil
	default:
		in.queue = in.queue[:0]
	}
	in.size -= wire.WindowCost(len(next.message))
	in.account.Add(-wire.WindowCost(len(next.message)))
	return next
}

// close discards the queued messages.
func (in *inbox) close() {
	in.account.Add(-in.size)
	*in = inbox{closed: true}
}

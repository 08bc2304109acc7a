package executor

import (
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// inbox queues a stream's client messages until the handler receives them. It is guarded by the
// turn.
type inbox struct {
	queue  []queued
	window wire.Window        // of queue
	size   int                // QueuedSize of queue
	memory *admission.Holding // charged with size
	closed bool               // no more messages are accepted
	reader *coroutine         // blocked in Recv, or nil
}

// queued is a client message with its sequence number in the stream.
type queued struct {
	number  uint64
	message []byte
}

// QueuedSize returns the memory that a message holds in the queue of a stream, in bytes.
func QueuedSize(message []byte) int { return len(message) + 128 }

func (in *inbox) put(number uint64, message []byte) {
	in.queue = append(in.queue, queued{number, message})
	in.window.Used += wire.WindowCost(len(message))
	in.size += QueuedSize(message)
	in.memory.Add(QueuedSize(message))
}

// take removes the oldest message, and frees its part of the window and of the memory. The queue
// must not be empty.
func (in *inbox) take() queued {
	next := in.queue[0]
	in.queue[0] = queued{}
	switch {
	case len(in.queue) > 1:
		in.queue = in.queue[1:]
	case cap(in.queue) > 1: // free the array after a burst
		in.queue = nil
	default:
		in.queue = in.queue[:0]
	}

	in.window.Used -= wire.WindowCost(len(next.message))
	in.size -= QueuedSize(next.message)
	in.memory.Add(-QueuedSize(next.message))
	return next
}

// close discards the queued messages.
func (in *inbox) close() {
	in.memory.Add(-in.size)
	*in = inbox{closed: true}
}

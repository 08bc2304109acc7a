package executor

import (
	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// inbox has the messages of a streaming call's caller that the handler hasn't received (S2). It
// belongs to who has the turn.
type inbox struct {
	queue   []queued
	size    int             // as it counts in the window
	account *budget.Account // that it counts for, too
	closed  bool            // the caller sends no more
	reader  *coroutine      // that waits for a message; nil: none
}

// queued is a message with its number among the call's inputs.
type queued struct {
	number  uint64
	message []byte
}

// fits says whether a source that keeps its window can have sent a message (S3).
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
	case cap(in.queue) > 1: // there were many
		in.queue = nil
	default:
		in.queue = in.queue[:0]
	}
	in.size -= wire.WindowCost(len(next.message))
	in.account.Add(-wire.WindowCost(len(next.message)))
	return next
}

// close forgets what nobody will receive any more.
func (in *inbox) close() {
	in.account.Add(-in.size)
	*in = inbox{closed: true}
}

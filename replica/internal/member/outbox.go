package member

import (
	"context"

	"github.com/understudy-rpc/understudy/internal/budget"
)

// outbox is what a stream sends next, as one message, and how much that is. The message is filled
// in place until whoever sends takes it, whole: nothing is copied field by field. It is guarded by
// the member's mu.
type outbox[M any] struct {
	wake    chan struct{} // capacity 1: there may be something to send
	cancel  context.CancelCauseFunc
	next    *M              // nil: nothing is to be sent
	size    int             // bytes that are queued in it
	account *budget.Account // that they count for, too
}

func newOutbox[M any](kept *budget.Account, cancelStream context.CancelCauseFunc) outbox[M] {
	return outbox[M]{wake: make(chan struct{}, 1), cancel: cancelStream, account: kept}
}

// grows notes that more bytes are queued, or less than nothing for those that aren't any more.
func (o *outbox[M]) addSize(bytes int) {
	o.size += bytes
	o.account.Add(bytes)
}

// drop forgets what is queued.
func (o *outbox[M]) drop() {
	o.addSize(-o.size)
	o.next = nil
}

// say returns the message that is sent next, to be added to, and wakes who sends it.
func (o *outbox[M]) enqueue() *M {
	signal(o.wake)
	return o.message()
}

// message is say for who sends it.
func (o *outbox[M]) message() *M {
	if o.next == nil {
		o.next = new(M)
	}
	return o.next
}

// take takes the message that is to be sent now; nil if there is nothing to say. It isn't changed
// any more.
func (o *outbox[M]) take() (out *M) {
	out = o.next
	o.drop()
	return out
}

// signal rings a bell of capacity 1, unless it rings already.
func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

package member

import (
	"context"

	"github.com/understudy-rpc/understudy/internal/budget"
)

// sendQueue accumulates the next message of a stream. Producers fill the message in place until the
// sending goroutine takes it. It is guarded by the member's mu.
type sendQueue[M any] struct {
	wake    chan struct{} // capacity 1; wakes the sending goroutine
	cancel  context.CancelCauseFunc
	next    *M              // nil if nothing is queued
	size    int             // queued bytes
	account *budget.Account // charged with size
}

func newSendQueue[M any](account *budget.Account, cancelStream context.CancelCauseFunc) sendQueue[M] {
	return sendQueue[M]{wake: make(chan struct{}, 1), cancel: cancelStream, account: account}
}

// addSize adjusts the number of queued bytes. The argument may be negative.
func (o *sendQueue[M]) addSize(bytes int) {
	o.size += bytes
	o.account.Add(bytes)
}

// setAccount moves the current and future usage to a.
func (o *sendQueue[M]) setAccount(a *budget.Account) {
	o.account.Add(-o.size)
	o.account = a
	a.Add(o.size)
}

// drop discards the pending message.
func (o *sendQueue[M]) drop() {
	o.addSize(-o.size)
	o.next = nil
}

// enqueue returns the pending message for modification, and wakes the sender.
func (o *sendQueue[M]) enqueue() *M {
	signal(o.wake)
	return o.message()
}

// message is like enqueue, but does not wake the sender.
func (o *sendQueue[M]) message() *M {
	if o.next == nil {
		o.next = new(M)
	}
	return o.next
}

// take removes and returns the pending message, or nil. The caller owns the result.
func (o *sendQueue[M]) take() (out *M) {
	out = o.next
	o.drop()
	return out
}

// clearWake withdraws a pending wakeup of the sender.
func (o *sendQueue[M]) clearWake() { clearSignal(o.wake) }

// clearSignal undoes signal, unless the receiver has already woken.
func clearSignal(c chan struct{}) {
	select {
	case <-c:
	default:
	}
}

// signal performs a non-blocking send on a channel of capacity 1.
func signal(c chan struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

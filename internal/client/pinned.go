package client

import (
	"context"
	"errors"
)

// ErrPinned is returned for a request with MayMove set if a slow call pins the session's window of
// seqNums. The request was not executed, and the caller should pass it to another Client.
var ErrPinned = errors.New("a slow call pins the session")

// isPinned reports whether new calls should avoid the session. They leave half of the window to the
// streams that are already open, which cannot move.
//
// The window spans maxOutstanding seqNums from the oldest unfinished request, so one slow call
// keeps it from advancing.
func (f *frames) isPinned() bool {
	used := f.next() - f.lowWater
	if used <= maxOutstanding/2 {
		return false
	}
	if used > maxOutstanding {
		return true
	}

	// More than half of the window is used. Leave early only if a unary call holds it back.
	oldest := f.callOf(f.lowWater + 1)
	return oldest != nil && oldest.stream == nil
}

// divert returns ErrPinned once r may move to another session, or else the events to wait for. A
// one-way call waits until its predecessor has finished, because sessions are not mutually ordered.
func (cl *Client) divert(r *Request) (admissionWait, error) {
	if o, q := r.OneWay, &cl.oneWay; o != nil {
		// Wait while o is beyond the limit of calls in flight, or while the call that was made just
		// before it is still queued.
		if i := q.index(o); i > 0 && (i >= q.window || q.calls[i-1].number == o.number-1) {
			return admissionWait{ready: o.wake}, nil
		}
	}
	return admissionWait{}, ErrPinned
}

// CallDiverted is like Call, but r.OneWay may be in the queue of another Client.
func (cl *Client) CallDiverted(ctx context.Context, r *Request, a Attempt) error {
	if r.OneWay == nil {
		return cl.Call(ctx, r, a)
	}
	return cl.WithOneWay(ctx, r, func() error { return cl.Call(ctx, r, a) })
}

// WithOneWay replaces r.OneWay with a new entry of cl's queue, and runs send when that may start.
func (cl *Client) WithOneWay(ctx context.Context, r *Request, send func() error) error {
	started := make(chan struct{})
	r.OneWay = &OneWay{Size: r.OneWay.Size, Send: func() { close(started) }}
	if now, err := cl.Enqueue(ctx, r.OneWay); err != nil {
		return err
	} else if !now {
		r.notifyQueued()
	}
	<-started
	defer cl.Finish(r.OneWay, nil) // the queue that accepted the call reports its failure
	return send()
}

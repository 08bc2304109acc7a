package frontend

import (
	"context"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// errRefusedDuringExecution replaces err, with which an interceptor has refused a write that has an
// idempotency key, without waiting for its outcome. A task would otherwise refund a payment that
// commits a moment later.
func errRefusedDuringExecution(err error) error {
	return status.Errorf(codes.Unknown,
		"understudy: the call may have been executed, but a server interceptor failed it: %v", err)
}

// A keyedWrite follows a stock client's write with an idempotency key while the entry replica's
// interceptors run. They may return before their handler does, as after a timeout, but the primary
// does not stop for that. The zero value is ready to use, and it is safe for concurrent use.
type keyedWrite struct {
	mu          sync.Mutex
	unsettled   int  // forwarded attempts whose outcome has not arrived
	isStored    bool // an attempt has succeeded
	isConcluded bool // the interceptors have returned
}

// begin must precede each attempt. It fails once the interceptors have returned, because the client
// may have received their refusal.
func (w *keyedWrite) begin() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.isConcluded {
		return status.FromContextError(context.Canceled).Err() // the RPC has ended
	}
	w.unsettled++
	return nil
}

// end records the result of an attempt that was forwarded with ctx.
func (w *keyedWrite) end(ctx context.Context, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.isStored = w.isStored || err == nil

	// The end of the context stops only the wait for the primary, which may still commit the write.
	// Such an attempt therefore stays unsettled.
	if err == nil || ctx.Err() == nil {
		w.unsettled--
	}
}

// conclude returns what the client gets, after the interceptors have returned reply and err.
//
// A refusal (isRefusal) is an error that tells the client that the write has had no effect. If the
// write has committed, or still may, conclude replaces it with Unknown.
func (w *keyedWrite) conclude(reply any, err error) (any, error) {
	w.mu.Lock()
	w.isConcluded = true
	isStored := w.isStored
	isUnsettled := w.unsettled > 0
	w.mu.Unlock()

	switch {
	case isStored && isRefusal(err):
		return nil, errFailedAfterExecution(err)
	case isUnsettled && isRefusal(err):
		return nil, errRefusedDuringExecution(err)
	}
	return reply, err
}

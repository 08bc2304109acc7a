package understudy

import (
	"context"

	"github.com/understudy-rpc/understudy/internal/turn"
)

// Fetch calls f while an ordinary handler holds no keys, so that other calls need not wait for it.
// Use it to ask another system for something that the request determines, such as a price:
//
//	price, err := understudy.Fetch(ctx, func(ctx context.Context) (int64, error) {
//		return market.Quote(ctx, req.Symbol)
//	})
//	if err != nil {
//		return nil, err
//	}
//
// Fetch must precede the call's first use of the state: of a [Table], [Topic], [Timer], [Task] or
// [Migration], of [Now], of a [SideEffect], and of a call to another group. That includes a use by
// a replicated interceptor. Otherwise the call fails with FailedPrecondition, whatever the handler
// returns. So it does in a timer, in done, in a one-way method, and in a handler that is not
// ordinary.
//
// f gets the handler's context and deadline. It may read from other groups. Until it returns, the
// call fails in the same way if any of its goroutines uses rows or Now, makes a one-way call, or
// calls Fetch. To ask several systems at once, start goroutines within f.
//
// f runs concurrently with other handlers, and may run again for a retry, so it must only read. It
// does not run for a retry whose idempotency key already has a reply. Hold no mutex across Fetch,
// because a handler that has the keys may be waiting for it. Calls commit in the order in which
// they get their keys back, so compare versions before you store a fetched copy.
//
// When f returns, the call queues for its keys like a new one, and Fetch then returns the results
// of f. If the call cannot get its keys, as under overload or after a failover, Fetch returns an
// error. The handler's result is then ignored, and the client retries as it does any call that was
// not executed. The call counts against replica.WithConcurrencyLimit throughout.
//
// Outside a handler and in a read-only method, Fetch simply calls f.
func Fetch[T any](ctx context.Context, f func(context.Context) (T, error)) (result T, err error) {
	// The running handler's turn replicates its side effects through Effects.
	t := turn.FromContext(ctx)
	// t is nil outside a handler, and a read-only method has no Effects.
	if t == nil || t.Effects == nil {
		return f(ctx)
	}

	// t.Fetch unlocks the keys, calls the function, and locks them again. If it fails, so does the
	// call, and the results of f must not be used.
	if failure := t.Fetch(func() { result, err = f(ctx) }); failure != nil {
		var none T
		return none, failure
	}
	return result, err
}

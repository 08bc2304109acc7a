package turn

import (
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/tables"
)

// A Fetcher lets an ordinary handler free its keys before it has used the state. It is safe for
// concurrent use.
type Fetcher interface {
	// UseState precedes each use of the state. It fails the call if the keys are free.
	UseState()
	// Fetch calls f without the keys, and locks them again. If it may not call f, or cannot get the
	// keys back, it fails the handler's transaction.
	Fetch(f func())
}

// errCannotFetch can be the reply of a deterministic handler. Replicas compare its text, and
// idempotency records store it.
var errCannotFetch = status.Error(codes.FailedPrecondition,
	"understudy: only the ordinary handler of a unary call can use Fetch; in a timer, in done or in a one-way "+
		"method, start a Task; in a deterministic handler, use SideEffect")

// UseState must be called before the handler uses rows or the time. It forbids a later
// understudy.Fetch, which would unlock the keys, and fails the call during one.
func (t *Turn) UseState() {
	if t.Fetcher != nil { // otherwise the handler cannot call Fetch
		t.Fetcher.UseState()
	}
}

// Fetch implements understudy.Fetch for a handler that may write: it calls f while the handler's
// keys are unlocked. If the handler is not of a kind that can do so, Fetch fails its transaction.
// After an error, the call thus fails whatever the handler does.
func (t *Turn) Fetch(f func()) error {
	switch {
	case t.Tx == nil: // the service has no tables
		// The handler has no transaction of its own, so fail the call through one from Effects.
		t.Effects.Transact(func(tx *tables.Tx) { tx.Fail(errCannotFetch) })
		return errCannotFetch
	case t.Fetcher == nil: // for example, the handler is deterministic, or is that of a timer
		t.Tx.Fail(errCannotFetch)
	case t.Tx.CheckOpen() == nil: // otherwise the answer could not be used
		t.Fetcher.Fetch(f)
	}

	// Every failure above, including one inside Fetcher.Fetch, is now the transaction's error.
	return t.Tx.CheckOpen()
}

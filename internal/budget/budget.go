// Package budget tracks the memory that a replica uses for replication, by purpose.
//
// Components charge their buffers to an [Account]. The package never blocks or rejects. It divides
// the limit between the log and the callers, so that neither can exhaust it. Package admission
// divides the callers' part among them.
package budget

import (
	"math"
	"sync/atomic"
)

// Account counts the bytes used for one purpose. The zero value is ready to use. It is safe for
// concurrent use.
type Account struct {
	bytes  atomic.Int64
	parent *Account // also charged, if not nil

	wasNegative atomic.Bool // this account or one of its sub-accounts
}

// SubAccount returns an account that also charges a.
func SubAccount(a *Account) Account { return Account{parent: a} }

// Add charges bytes, or frees them if negative. It does nothing on a nil Account.
func (a *Account) Add(bytes int) {
	for ; a != nil && bytes != 0; a = a.parent {
		if a.bytes.Add(int64(bytes)) < 0 {
			a.recordNegative()
		}
	}
}

func (a *Account) recordNegative() {
	for ; a != nil; a = a.parent {
		a.wasNegative.Store(true)
	}
}

// SetParent moves the current and future charges of a to another parent. It must not run
// concurrently with an Add to a or to its sub-accounts.
func (a *Account) SetParent(parent *Account) {
	bytes := a.Bytes()
	a.parent.Add(-bytes)
	a.parent = parent
	parent.Add(bytes)
}

// Set replaces the count. The account must have a single writer and no parent.
func (a *Account) Set(bytes int) {
	if a.bytes.Load() != int64(bytes) {
		a.bytes.Store(int64(bytes))
	}
}

// Bytes returns the current count.
func (a *Account) Bytes() int { return int(a.bytes.Load()) }

// Budget is the memory limit and usage of one incarnation of a replica.
type Budget struct {
	limit int

	Calls    Account // calls in progress, until the log has their requests
	Sessions Account // open sessions, and streams that wait for one
	Waiting  Account // copies of requests that are not ordered yet
	Log      Account // ordered requests, until they are executed and fully replicated
	Parked   Account // calls that wait for side effects, with their requests and results
	Replies  Account // replies, until clients acknowledge them
	Streams  Account // open streams, with the messages that their receivers have not consumed
	Queues   Account // send queues to clients and peers
	Transfer Account // data that a joining replica buffers until it has restored the state
}

// New returns a budget of limit bytes.
func New(limit int) *Budget { return &Budget{limit: limit} }

// Unbounded returns a budget that tracks usage without a limit.
func Unbounded() *Budget { return New(math.MaxInt) }

// TakeNegative returns the name of an account that was negative since the last call, or of which a
// sub-account was. That is a bug, which lets callers exceed the limit. It returns "" if none was.
func (b *Budget) TakeNegative() string {
	accounts := [...]struct {
		name string
		*Account
	}{
		{"calls", &b.Calls}, {"sessions", &b.Sessions}, {"waiting", &b.Waiting}, {"log", &b.Log},
		{"parked", &b.Parked}, {"replies", &b.Replies}, {"streams", &b.Streams}, {"queues", &b.Queues},
		{"transfer", &b.Transfer},
	}
	for _, a := range accounts {
		if a.wasNegative.Swap(false) {
			return a.name
		}
	}
	return ""
}

// Limit returns the limit in bytes.
func (b *Budget) Limit() int { return b.limit }

// ClientBytes returns the memory that stays in use for as long as clients choose.
func (b *Budget) ClientBytes() int {
	return b.Replies.Bytes() + b.Streams.Bytes() + b.Queues.Bytes() + b.Sessions.Bytes()
}

// CallerBytes returns the memory that counts against CallerLimit.
func (b *Budget) CallerBytes() int {
	return b.Calls.Bytes() + b.Waiting.Bytes() + b.Parked.Bytes() + b.ClientBytes()
}

// Used returns the total of all accounts.
func (b *Budget) Used() int { return b.CallerBytes() + b.Log.Bytes() + b.Transfer.Bytes() }

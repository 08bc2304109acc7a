// Package budget tracks the memory that a replica uses for replication, and computes quotas.
//
// Components charge their buffers to an [Account]. The package never blocks or rejects; callers
// check the quotas and apply backpressure. The limit is divided so that no consumer can exhaust it:
//
//	5/8  the log and the data retained for clients, the latter at most 3/8
//	2/8  requests waiting to be ordered, which may also use any free part of the above
//	1/8  a reserve that is divided equally among all sessions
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
}

// SubAccount returns an account that also charges a.
func SubAccount(a *Account) Account { return Account{parent: a} }

// Add charges bytes, or releases them if negative. It does nothing on a nil Account.
func (a *Account) Add(bytes int) {
	for ; a != nil && bytes != 0; a = a.parent {
		a.bytes.Add(int64(bytes))
	}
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
	limit    int
	sessions atomic.Int32 // number of client sessions that share the memory reserved for minimum quotas

	Waiting  Account // requests that are not ordered yet
	Log      Account // ordered requests, until they are executed and fully replicated
	Parked   Account // calls that wait for side effects, with their requests and results
	Replies  Account // replies, until clients acknowledge them
	Streams  Account // stream messages that handlers have not received or clients have not acknowledged
	Queues   Account // send queues to clients and peers
	Transfer Account // data that a joining replica buffers until it has restored the state
}

// New returns a budget of limit bytes.
func New(limit int) *Budget { return &Budget{limit: limit} }

// Unbounded returns a budget that tracks usage without a limit.
func Unbounded() *Budget { return New(math.MaxInt) }

// SetSessions sets how many client sessions share the memory reserved for minimum quotas.
func (b *Budget) SetSessions(sessions int) {
	if n := int32(sessions); b.sessions.Load() != n {
		b.sessions.Store(n)
	}
}

// Limit returns the limit in bytes.
func (b *Budget) Limit() int { return b.limit }

// ClientBytes returns the size of the data that clients have not read or may request again.
func (b *Budget) ClientBytes() int { return b.Replies.Bytes() + b.Streams.Bytes() + b.Queues.Bytes() }

// Used returns the total of all accounts.
func (b *Budget) Used() int {
	return b.Waiting.Bytes() + b.Log.Bytes() + b.Parked.Bytes() + b.Transfer.Bytes() + b.ClientBytes()
}

// LogLimit returns how many bytes the log may use now: at least an eighth of the limit.
func (b *Budget) LogLimit() int {
	return max(b.limit/8, b.limit/8*5-b.ClientBytes()-b.Transfer.Bytes())
}

// FitsRequest reports whether a session with pending bytes of waiting requests may add size more.
// Its quota is the smaller of RequestQuota and half the available memory, but at least its share of
// the reserve. A session with nothing pending may use all available memory for one request.
func (b *Budget) FitsRequest(pending, size int) bool {
	return pending+size <= b.quota(b.RequestQuota(), b.available()) || pending == 0 && size <= b.available()
}

// RequestQuota returns a session's quota for waiting requests when memory is plentiful.
func (b *Budget) RequestQuota() int { return b.limit / 8 }

// ReplyQuota returns a session's quota for retained replies or unread output: the smaller of
// limit/16 and half the memory left for clients, but at least the session's share of the reserve.
func (b *Budget) ReplyQuota() int {
	return b.quota(b.limit/16, min(b.available(), b.limit/8*3-b.ClientBytes()))
}

// available returns the free bytes, excluding the eighth reserved for sessions' minimum quotas.
func (b *Budget) available() int { return b.limit/8*7 - b.Used() }

// quota returns min(ceiling, available/2), but at least the session's part of the reserve. Half of
// the reserve is for requests and half for replies.
func (b *Budget) quota(ceiling, available int) int {
	return max(min(ceiling, available/2), b.limit/16/(int(b.sessions.Load())+8))
}

// FitsReply reports whether a reply of the given size can be retained. A reply may exceed its
// session's quota, but must leave memory for the log.
func (b *Budget) FitsReply(reply int) bool { return b.ClientBytes()+reply <= b.limit/16*9 }

// Package budget counts what a replica keeps in memory for its group, and says what is left of what
// it may keep.
//
// Whoever keeps something counts its bytes in an [Account]. Nothing is refused, and nobody waits
// here: who has to decide that asks what is left. All of it is one bound, of which nobody can take
// everything:
//
//	5/8  the log, and what is kept for clients, of which that may be 3/8
//	2/8  requests that wait, and what of the above isn't taken
//	1/8  is divided equally among all sessions, however greedy some of them are
package budget

import (
	"math"
	"sync/atomic"
)

// Account is how many bytes are kept for one purpose. The zero value is ready. Its methods may be
// called concurrently; those of nil do nothing.
type Account struct {
	bytes  atomic.Int64
	parent *Account // that these count for, too; nil: none
}

// Within returns an account whose bytes count for another one, too.
func SubAccount(a *Account) Account { return Account{parent: a} }

// Add counts more bytes, or less than nothing for what isn't kept any more.
func (a *Account) Add(bytes int) {
	for ; a != nil && bytes != 0; a = a.parent {
		a.bytes.Add(int64(bytes))
	}
}

// Set counts what somebody else knows, who alone sets it. It isn't for accounts within another one.
func (a *Account) Set(bytes int) {
	if a.bytes.Load() != int64(bytes) {
		a.bytes.Store(int64(bytes))
	}
}

// Bytes is how many there are.
func (a *Account) Bytes() int { return int(a.bytes.Load()) }

// Budget is what a replica may keep in one of its lives, and what it does.
type Budget struct {
	limit    int
	sessions atomic.Int32 // among which the last eighth is divided

	Waiting  Account // requests that nobody has ordered yet
	Log      Account // those that are ordered, until they are executed and every replica has them
	Replies  Account // until their clients have them
	Streams  Account // what streaming calls' handlers haven't received, and their clients haven't taken
	Queues   Account // what is to be sent to clients, and to other replicas
	Transfer Account // what a replica that joins keeps until it has its state
	Timers   Account // of the group's own
}

// New returns a budget of so many bytes.
func New(limit int) *Budget { return &Budget{limit: limit} }

// Unbounded returns a budget that only counts.
func Unbounded() *Budget { return New(math.MaxInt) }

// Shared says among how many sessions the memory is shared.
func (b *Budget) SetSessions(sessions int) {
	if n := int32(sessions); b.sessions.Load() != n {
		b.sessions.Store(n)
	}
}

// Bound is how many bytes may be kept.
func (b *Budget) Limit() int { return b.limit }

// ForClients is what is kept since clients haven't taken it, or may ask for it again.
func (b *Budget) ClientBytes() int { return b.Replies.Bytes() + b.Streams.Bytes() + b.Queues.Bytes() }

// Taken is all that is kept.
func (b *Budget) Used() int {
	return b.Waiting.Bytes() + b.Log.Bytes() + b.Transfer.Bytes() + b.Timers.Bytes() + b.ClientBytes()
}

// stays is what timers have, which can't give way. More than half of the bound isn't counted when
// others ask what is left: they may have been accepted by replicas with more memory.
func (b *Budget) timerBytes() int { return min(b.Timers.Bytes(), b.limit/2) }

// ForLog is how many bytes the log may have, beside what else is kept; always an eighth of the
// bound.
func (b *Budget) LogLimit() int {
	return max(b.limit/8, b.limit/8*5-b.ClientBytes()-b.Transfer.Bytes()-b.timerBytes())
}

// Fits says whether a session of which so much waits here may have more: up to Fair, or half of
// what is left. Who has nothing may have one request that takes all that is left.
func (b *Budget) FitsRequest(pending, size int) bool {
	return pending+size <= b.quota(b.RequestQuota(), b.available()) || pending == 0 && size <= b.available()
}

// Fair is how much of one session may wait while half of the bound is free.
func (b *Budget) RequestQuota() int { return b.limit / 8 }

// Share is how much may be kept for one session's client, of its replies, or of what it doesn't
// read: a sixteenth of the bound, or half of what is left, or left for clients.
func (b *Budget) ReplyQuota() int {
	return b.quota(b.limit/16, min(b.available(), b.limit/8*3-b.ClientBytes()))
}

// left is what anyone may take: not the last eighth.
func (b *Budget) available() int { return b.limit/8*7 - b.Used() + b.Timers.Bytes() - b.timerBytes() }

// share is what one session may have of something: so much at most, and half of what is left of it;
// but always its part of the last eighth of the bound: half of that for what waits, and half for
// what is kept.
func (b *Budget) quota(ceiling, available int) int {
	return max(min(ceiling, available/2), b.limit/16/(int(b.sessions.Load())+8))
}

// Keeps says whether another reply of so many bytes can be kept beside what is for clients already.
// One may take more than a session's share, but not all that the log needs.
func (b *Budget) FitsReply(reply int) bool { return b.ClientBytes()+reply <= b.limit/16*9 }

package admission

import (
	"slices"
	"sort"
	"time"
)

const (
	// TargetDelay is the queueing delay to which an overloaded Queue is cut, and the pushback.
	TargetDelay = 200 * time.Millisecond
	// minLength is the length to which any Queue may grow. Random arrivals make short queues at any
	// load, and with slow handlers those exceed TargetDelay.
	minLength = 16
	// sampleInterval is the least time between two samples of a Queue.
	sampleInterval = 500 * time.Millisecond
	// overloadPeaks is the number of ever higher samples that prove an overload.
	overloadPeaks = 5
	// MaxDeficit limits how far a call moves ahead of other users' calls, so that none starves.
	MaxDeficit = 10 * time.Second
	// maxReplyTime limits the time that MaxDelay reserves for a reply to reach its caller.
	maxReplyTime = 500 * time.Millisecond
)

// MaxDelay returns the queueing delay after which a call with the given timeout is better rejected
// than started. Unlike DeadlineExceeded, a rejection proves that the call was not executed. run is
// how long the handler is expected to take. That is only an estimate, so it counts for at most half
// of the timeout.
func MaxDelay(timeout, run time.Duration) time.Duration {
	return timeout - min(run, timeout/2) - min(timeout/8, maxReplyTime)
}

// MaxBusyDelay returns the part of a call's remaining MaxDelay that it may spend waiting for
// replicas that lack CPU time. Those are also slow to replicate the call and to send its reply.
func MaxBusyDelay(left time.Duration) time.Duration { return left - min(left/2, maxReplyTime) }

// A Waiter is a call in a Queue. Its fields must not change while it waits.
type Waiter[T any] struct {
	Value     T
	User      User
	Sheddable bool
	Due       time.Duration // its arrival, less its deficit; no two arrivals are equal
	Rank      time.Duration // lower ranks go first
}

// A Queue holds the calls that wait for one resource, such as a key, and decides which to shed. The
// zero value is empty. An owner discards a Queue that becomes empty, which ends any overload.
//
// A long queue is no evidence of overload. A burst, a failover or a checkpoint lengthens the queue
// once, and a fixed number of callers keeps it at a fixed length. Only overload keeps raising the
// unserved demand: the calls that have arrived but not started, including those that gave up. A
// Queue samples that, and is overloaded after overloadPeaks peaks without a recovery in between. It
// then sheds the calls beyond TargetDelay, from the users with the most waiters.
type Queue[T any] struct {
	Started, Shed uint64 // totals; read-only

	waiters   []*Waiter[T] // by rank, then in order of Add
	users     map[User]userWaiters
	sheddable int

	sampledAt    time.Duration
	starts, shed int // since then
	demand, peak int
	peaks        int
	limit        int // the number of calls that start within TargetDelay
}

type userWaiters struct {
	count int
	due   time.Duration // of the latest
}

// Len returns the number of waiters.
func (q *Queue[T]) Len() int { return len(q.waiters) }

// First returns the waiter with the lowest rank. The queue must not be empty.
func (q *Queue[T]) First() *Waiter[T] { return q.waiters[0] }

// Position returns the number of u's waiters, and the deficit of its next call: how much earlier
// the call would have had to arrive for the place that round robin among the users gives it. A
// deficit never moves a call ahead of its own user's earlier ones.
func (q *Queue[T]) Position(u User, arrival time.Duration) (queued int, deficit time.Duration) {
	own := q.users[u]
	users := len(q.users)
	if own.count == 0 {
		users++
	}

	// In a round robin, the user's nth call would start by the end of round n. If the queue is no
	// longer than that, its end is already a fair position.
	ahead := (own.count+1)*users - 1
	if ahead == 0 || ahead >= len(q.waiters) {
		return own.count, 0
	}

	due := q.waiters[ahead-1].Due
	if own.count > 0 {
		due = max(due, own.due)
	}
	return own.count, min(max(arrival-due, 0), MaxDeficit)
}

// Add inserts w. The caller must then reject the results of Excess.
func (q *Queue[T]) Add(w *Waiter[T], now time.Duration) {
	if q.users == nil {
		q.users = map[User]userWaiters{}
		q.sampledAt = now
	}
	i := sort.Search(len(q.waiters), func(i int) bool { return q.waiters[i].Rank > w.Rank })
	q.waiters = slices.Insert(q.waiters, i, w)
	q.users[w.User] = userWaiters{q.users[w.User].count + 1, w.Due}
	q.demand++
	if w.Sheddable {
		q.sheddable++
	}
	// A stall, however long, is part of one sample.
	if now-q.sampledAt >= sampleInterval && q.starts > 0 {
		q.sample(now)
	}
}

// sample updates the limit from the rate at which calls have started, and counts the peaks of the
// unserved demand.
func (q *Queue[T]) sample(now time.Duration) {
	q.limit = max(int(time.Duration(q.starts)*TargetDelay/(now-q.sampledAt)), minLength)

	switch {
	case q.isOverloaded() && q.shed > 0:
		// The queue is short only because it sheds calls, which is no recovery.
	case len(q.waiters) <= q.limit || q.demand < q.peak/2:
		// The queue has recovered, so forget the calls that gave up.
		q.demand = len(q.waiters)
		q.peak = len(q.waiters)
		q.peaks = 0
	case q.demand > q.peak+q.limit/2:
		// The margin keeps small fluctuations of a long queue from counting as growth.
		q.peak = q.demand
		q.peaks++
	}

	q.sampledAt = now
	q.starts = 0
	q.shed = 0
}

func (q *Queue[T]) isOverloaded() bool { return q.peaks >= overloadPeaks }

// Excess returns the next waiter to shed, or nil. That is the last one whose user has at least the
// mean number of waiters.
func (q *Queue[T]) Excess() *Waiter[T] {
	if !q.isOverloaded() || len(q.waiters) <= q.limit || q.sheddable == 0 {
		return nil
	}
	for _, w := range slices.Backward(q.waiters) {
		if w.Sheddable && q.users[w.User].count*len(q.users) >= len(q.waiters) {
			return w
		}
	}
	return nil
}

// An Outcome is why a waiter leaves a Queue.
type Outcome uint8

// The outcomes of a wait.
const (
	Started Outcome = iota
	Canceled
	Shed
)

// Remove removes w, which must be in the queue.
func (q *Queue[T]) Remove(w *Waiter[T], o Outcome) {
	if q.waiters[0] == w { // the usual case takes constant time
		q.waiters[0] = nil
		q.waiters = q.waiters[1:]
	} else {
		i := sort.Search(len(q.waiters), func(i int) bool { return q.waiters[i].Rank >= w.Rank })
		i += slices.Index(q.waiters[i:], w)
		q.waiters = slices.Delete(q.waiters, i, i+1)
	}
	if own := q.users[w.User]; own.count > 1 {
		q.users[w.User] = userWaiters{own.count - 1, own.due}
	} else {
		delete(q.users, w.User)
	}
	if w.Sheddable {
		q.sheddable--
	}
	switch o {
	case Started:
		q.Started++
		q.starts++
		q.demand--
	case Shed:
		q.Shed++
		q.shed++
	}
}

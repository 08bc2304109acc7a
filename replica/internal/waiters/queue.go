package waiters

import (
	"container/list"
	"time"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/internal/tables"
)

// These bound how long outdated waiters sleep after a handoff; see queue.postponeOutdated.
const (
	minRecheckDelay = time.Second
	maxRecheckDelay = 10 * time.Second
)

type queueKey struct {
	method, reads string
	slot          int // negative for calls without keys
}

// A queue holds the waiters of one method that have read the same rows. A waiter is outdated if it
// has read an earlier baseline.
//
// A commit wakes the first waiter for each row that it makes differ, so one job wakes one worker,
// and the worker that takes the job wakes nobody. All waiters of a read-only method wake at once,
// because none of them can undo the change.
//
// If the next waiter fails after a handoff, the outdated ones would probably fail too, so they are
// woken only if no further handoff follows. A lock thus costs the same for any number of waiters.
type queue struct {
	table    *Table
	key      queueKey
	readOnly bool
	watch    *tables.Watch
	baseline int       // counts the baselines
	waiters  list.List // of *waiter, by rank
	claims   int       // of the calls that were woken from the queue
	running  *Claim    // the one that holds its keys, or nil

	handedOff    bool        // the last commit was a handoff
	selective    bool        // a call has succeeded on rows on which an earlier one has failed
	recheck      *time.Timer // wakes the outdated waiters; may be nil
	recheckDelay time.Duration
	postponedAt  time.Time
}

// queueFor returns the queue in which a call waits after its attempt a has returned RetryOnChange.
//
// Calls of one method that have read the same rows share a queue. mayPostpone holds if a woken
// waiter has made the last change, as by taking a lock, and the waiters all seem to wait for the
// same thing. The others would then probably fail as a did.
func (t *Table) queueFor(key queueKey, a Attempt, account *budget.Account) *queue {
	q := t.queues[key]
	var from *queue // the queue from which the call was woken
	if a.Claim != nil {
		from = a.Claim.queue
	}

	// A woken waiter's commit has made this call read other rows than before, such as a new first
	// row of a scan. The rest of its former queue would read those too, so give that queue the new
	// key instead of waking each of them.
	if q == nil && from != nil && from.mayPostpone() && from.watch.IsStale() {
		q = from
		delete(t.queues, q.key)
		q.key = key
		t.queues[key] = q
	}

	// This call has read newer values than the other waiters, which are thus outdated. Those values
	// may satisfy one of them, but only a further change would wake it. So wake them now or, if
	// they would probably fail, after a delay.
	if q != nil && q.watch.IsStale() {
		q.setBaseline(a.Reads, account)
		if q.mayPostpone() {
			q.postponeOutdated()
		} else {
			q.wakeOutdated()
		}
	}

	q = t.queues[key] // waking the last waiter may have dropped it
	if q == nil {
		q = &queue{table: t, key: key, readOnly: a.ReadOnly, recheckDelay: minRecheckDelay}
		q.setBaseline(a.Reads, account)
		t.queues[key] = q
	}
	return q
}

func (q *queue) setBaseline(reads *tables.Reads, account *budget.Account) {
	previous := q.watch
	q.watch = q.table.db.Watch(reads, account, q.handleCommit)
	q.baseline++
	previous.Stop()
}

func (q *queue) add(w *waiter) {
	w.queue = q
	w.baseline = q.baseline
	w.element = insertByRank(&q.waiters, w)
}

// handleCommit is the callback of the Watch. It acquires the Table's lock.
func (q *queue) handleCommit(changes int) {
	q.table.mu.Lock()
	defer q.table.mu.Unlock()
	if q.running != nil { // a handoff; see removeClaim
		q.running.hasRestored = changes == 0
		return
	}
	if q.readOnly && changes > 0 {
		changes = q.waiters.Len()
	}
	q.handedOff = false
	q.wake(changes)
}

// wake wakes the first n waiters.
func (q *queue) wake(n int) {
	for range min(n, q.waiters.Len()) {
		q.waiters.Front().Value.(*waiter).wake()
	}
}

// removeClaim runs when a call that was woken from q has ended its next attempt, or is too late for
// it. c is that call's claim.
//
// q holds calls that wait for a change of the same rows. A change wakes only some of them, so
// removeClaim wakes further ones while the rows still differ from what the waiters have read
// (IsStale). Otherwise they could sleep although, for example, their lock is free.
func (q *queue) removeClaim(c *Claim) {
	if q.running == c {
		q.running = nil
	}

	// If c has succeeded while an earlier call still waits, the calls wait for different values.
	// Mark q as selective, so that it no longer assumes that all would fail because one has.
	first := q.waiters.Front()
	hasOvertaken := first != nil && first.Value.(*waiter).rank() < c.rank()
	if c.hasWritten && hasOvertaken {
		q.selective = true
	}

	switch {
	case !q.watch.IsStale():
		// The rows are as the latest waiter has read them, so there is nothing new to try.
	case !c.hasWritten:
		// c has not used the change, perhaps because its client is dead. Wake two in its place, so
		// that the number doubles, and many dead clients delay a live one only briefly.
		q.wake(2)
	case c.hasRestored && q.claims > 1:
		// c has only undone a change, as by taking one of several new jobs. Other calls were
		// already woken for the rest.
	case q.handedOff:
		// The previous commit came from a woken call too. The rows may satisfy many waiters, as
		// those of a semaphore do, so double the number.
		q.wake(2)
	default:
		// Only an attempt can show whether the rows that c has left satisfy the next waiter.
		q.wake(1)
	}

	q.handedOff = q.handedOff || c.hasWritten
	q.claims--
	q.dropIfUnused()
}

// mayPostpone reports whether one call's failure suggests that the outdated waiters would fail too.
func (q *queue) mayPostpone() bool { return q.handedOff && !q.selective }

// postponeOutdated wakes the outdated waiters unless it is called again in time. The delay is twice
// the longest interval between two calls, so a lock that is held for long wakes them only once.
func (q *queue) postponeOutdated() {
	if q.recheck != nil {
		q.recheck.Stop()
		q.recheckDelay = max(q.recheckDelay, min(2*time.Since(q.postponedAt), maxRecheckDelay))
	}
	q.postponedAt = time.Now()
	q.recheck = time.AfterFunc(q.recheckDelay, func() {
		q.table.mu.Lock()
		defer q.table.mu.Unlock()
		q.wakeOutdated()
	})
}

func (q *queue) wakeOutdated() {
	for e := q.waiters.Front(); e != nil; {
		w := e.Value.(*waiter)
		e = e.Next()
		if w.baseline != q.baseline {
			w.wake()
		}
	}
}

func (q *queue) dropIfUnused() {
	if q.waiters.Len() > 0 || q.claims > 0 {
		return
	}
	q.watch.Stop()
	if q.recheck != nil {
		q.recheck.Stop()
	}
	delete(q.table.queues, q.key)
}

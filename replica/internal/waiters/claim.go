package waiters

import (
	"container/list"
	"context"
	"math"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

const (
	// A woken call keeps its claim for twice the response time of its client, within these bounds.
	minClaimTimeout = 50 * time.Millisecond
	maxClaimTimeout = time.Second
	// drainTimeout limits how long newcomers yield only to each other. A line that never became
	// empty would keep them from being scheduled and shed.
	drainTimeout = 50 * time.Millisecond
	// newcomerRank is the rank of a call that has not waited yet.
	newcomerRank = math.MaxUint64
)

// A Claim is a writing call's right to run before later calls of its method that share a key with
// it. The primary cannot tell which rows those would read, so it delays their ordering.
//
// A call has a claim from its wake-up until its next attempt ends, unless that attempt is late. A
// newcomer that has to yield gets one too, so that newcomers keep their order. The owner of an
// attempt calls Table.Return, then Await and Table.Begin until that succeeds, and then End.
type Claim struct {
	table     *Table
	call      Call
	positions []position    // one for each key; nil unless the claim is in its lines
	left      chan struct{} // closed when it leaves them
	queue     *queue        // that the call was woken from; may be nil
	failures  failures
	arrived   uint64 // the event at which the attempt arrived
	gathers   bool   // the attempt must wait for the end of the gathering, if there is one

	// What the attempt has done.
	hasWritten  bool // it has committed writes
	hasRestored bool // it has only set rows of queue back to the baseline
	hasFailed   bool

	// These are used until the attempt arrives.
	client  *Client
	wokenAt time.Time
	timer   *time.Timer
	charge  admission.Charge
}

// failures holds the event numbers of a call's last two failed attempts, or 0.
type failures struct{ previous, last uint64 }

type lineKey struct{ method, key string }

type absentKey struct {
	lineKey
	rank uint64
}

// A line keeps its claims in the order of their ranks.
type line struct {
	key    lineKey
	claims list.List   // of *Claim, by rank
	served uint64      // the event at which the first call in the line last ended without failing
	drain  *time.Timer // nil unless the line has only newcomers
}

type position struct {
	line    *line
	element *list.Element
}

var noKeys = []string{""}

// lineKeys returns the keys in whose lines c stands.
func (c Call) lineKeys() []string {
	if len(c.Keys) == 0 {
		return noKeys
	}
	return c.Keys
}

func (c Call) absentKey() absentKey { return absentKey{lineKey{c.Method, c.lineKeys()[0]}, c.Rank} }

func (t *Table) nextEvent() uint64 {
	t.events++
	return t.events
}

// awaitReturn gives a claim to a waiter that is being woken.
func (t *Table) awaitReturn(w *waiter) {
	c := &Claim{table: t, call: w.call, queue: w.queue, failures: w.failures, client: w.client, wokenAt: time.Now()}
	c.charge.Set(w.account, w.call.size())
	c.timer = time.AfterFunc(min(max(2*w.client.responseTime, minClaimTimeout), maxClaimTimeout), c.expire)
	t.absent[c.call.absentKey()] = c
	c.join()
}

// expire lets later calls overtake a call that has not returned. The Table remembers the call for a
// while longer, to measure the response time of a distant client. expire acquires the Table's lock.
func (c *Claim) expire() {
	c.table.mu.Lock()
	defer c.table.mu.Unlock()
	switch {
	case c.timer == nil: // the call has returned
	case c.positions != nil:
		c.leave()
		c.timer.Reset(maxClaimTimeout)
	default:
		c.endAbsence()
	}
}

func (c *Claim) endAbsence() {
	c.timer.Stop()
	c.timer = nil
	c.charge.Free()
	if key := c.call.absentKey(); c.table.absent[key] == c { // a rank from another group need not be unique
		delete(c.table.absent, key)
	}
}

// Return records the arrival of an attempt, and returns its claim, or nil if the call has no rank.
// A call that was not woken here, as after a failover, gets a new claim.
func (t *Table) Return(call Call) *Claim {
	if call.Rank == 0 {
		return nil
	}
	t.mu.Lock()
	defer t.mu.Unlock()

	c := t.absent[call.absentKey()]
	if c == nil || !slices.Equal(c.call.Keys, call.Keys) {
		c = &Claim{table: t, call: call, gathers: true}
	} else {
		c.client.responseTime = time.Since(c.wokenAt)
		c.endAbsence()
	}

	c.arrived = t.nextEvent()
	if c.positions == nil { // the claim is new, or has expired
		c.join()
	}
	return c
}

// Begin reports whether the primary may order an attempt of a writing call, which holds its keys.
// If not, the attempt must unlock them and await the returned claim. c is its claim so far, or nil.
//
// This keeps new calls from starving those that wait with RetryOnChange. For example, a lock is
// released and its waiter B is woken, but a new call D arrives before B's next attempt. B has a
// claim, so D joins the line behind B.
func (t *Table) Begin(call Call, c *Claim) (_ *Claim, ok bool) {
	t.mu.Lock()
	defer t.mu.Unlock()

	// An attempt that is in no line may run at once, unless one of its keys has a line, or is being
	// gathered: a new primary briefly delays calls, so that those that waited at its predecessor
	// can return first.
	if c == nil || c.positions == nil {
		hasLine := func(key string) bool { return t.lines[lineKey{call.Method, key}] != nil }
		gathers := slices.ContainsFunc(call.lineKeys(), t.isGathering)
		if !gathers && !slices.ContainsFunc(call.lineKeys(), hasLine) {
			return nil, true
		}

		call.Rank = newcomerRank // behind every call that has waited
		c = &Claim{table: t, call: call, arrived: t.nextEvent(), gathers: gathers}
		c.join()
	}

	// unblocked returns a channel to wait on if an earlier claim or the gathering blocks c.
	if c.unblocked() != nil {
		return c, false
	}

	// If the call was woken from a queue of waiters, tell that queue that the next commit to its
	// rows is this call's. The queue then wakes no other waiter until the claim ends.
	if c.queue != nil {
		c.queue.running = c
	}
	return c, true
}

// IsBlocked reports whether Await would block. c may be nil.
func (c *Claim) IsBlocked() bool { return c != nil && c.blockerLeft() != nil }

// Await blocks until nothing blocks c, or returns the error of ctx.
func (c *Claim) Await(ctx context.Context) error {
	for left := c.blockerLeft(); left != nil; left = c.blockerLeft() {
		select {
		case <-left:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return nil
}

// blockerLeft is like unblocked, but acquires the Table's lock.
func (c *Claim) blockerLeft() <-chan struct{} {
	c.table.mu.Lock()
	defer c.table.mu.Unlock()
	return c.unblocked()
}

// unblocked returns the channel of the gathering or of a claim that blocks c, or nil.
func (c *Claim) unblocked() <-chan struct{} {
	if c.gathers && c.table.gathered != nil {
		return c.table.gathered
	}
	if b := c.blocker(); b != nil {
		return b.left
	}
	return nil
}

// blocker returns the nearest claim to which c must yield, or nil.
//
// c does not yield to a call that has failed twice since c arrived and the line last advanced. That
// call waits for something else, and frequent changes would otherwise block c forever.
func (c *Claim) blocker() *Claim {
	for _, p := range c.positions {
		for e := p.element.Prev(); e != nil; e = e.Prev() {
			if ahead := e.Value.(*Claim); ahead.failures.previous <= max(c.arrived, p.line.served) {
				return ahead
			}
		}
	}
	return nil
}

// recordFailure returns the failures of a call whose attempt must wait again. c may be nil.
func (c *Claim) recordFailure() failures {
	if c == nil {
		return failures{}
	}
	c.hasFailed = true
	return failures{previous: c.failures.last, last: c.table.nextEvent()}
}

// RecordWrites records that the attempt commits writes. c may be nil.
func (c *Claim) RecordWrites() {
	if c == nil {
		return
	}
	c.table.mu.Lock()
	defer c.table.mu.Unlock()
	c.hasWritten = true
}

// End gives up the claim of an attempt that has ended or was rejected. c may be nil.
func (c *Claim) End() {
	if c == nil {
		return
	}
	c.table.mu.Lock()
	defer c.table.mu.Unlock()

	// When the first call of a line succeeds, the others' earlier failures no longer show that they
	// wait for something else; see blocker.
	for _, p := range c.positions {
		if !c.hasFailed && c.rank() != newcomerRank && p.element.Prev() == nil {
			p.line.served = c.table.nextEvent()
		}
	}
	if c.positions != nil {
		c.leave()
	}
}

func (c *Claim) rank() uint64 { return c.call.Rank }

// join adds c to its lines, and to its queue if that still exists.
func (c *Claim) join() {
	t := c.table
	if c.queue != nil && t.queues[c.queue.key] == c.queue {
		c.queue.claims++
	} else {
		c.queue = nil
	}
	c.left = make(chan struct{})
	for _, key := range c.call.lineKeys() {
		l := t.lines[lineKey{c.call.Method, key}]
		if l == nil {
			l = &line{key: lineKey{c.call.Method, key}}
			t.lines[l.key] = l
		}
		c.positions = append(c.positions, position{l, insertByRank(&l.claims, c)})
		t.updateLine(l)
	}
}

// leave undoes join.
func (c *Claim) leave() {
	if c.queue != nil {
		c.queue.removeClaim(c)
	}
	for _, p := range c.positions {
		p.line.claims.Remove(p.element)
		c.table.updateLine(p.line)
	}
	c.positions = nil
	close(c.left)
}

// updateLine runs after a call has joined or left l. It drops l if it is empty, and starts or stops
// the timer that dissolves it.
//
// A line orders the calls for one key, so that those woken after RetryOnChange run before
// newcomers, which have not waited yet. Each call's position is a Claim.
func (t *Table) updateLine(l *line) {
	first := l.claims.Front()
	if first == nil {
		delete(t.lines, l.key)
	}

	// Newcomers come last, so if one is first, no woken call is left to protect. Under steady load
	// further newcomers would keep the line alive forever, so the timer dissolves it.
	onlyNewcomers := first != nil && first.Value.(*Claim).rank() == newcomerRank
	switch {
	case onlyNewcomers && l.drain == nil:
		var timer *time.Timer
		timer = time.AfterFunc(drainTimeout, func() {
			t.mu.Lock()
			defer t.mu.Unlock()

			// Release all calls. The loop ends because the last leave calls updateLine, which
			// clears l.drain. It does not start if this timer was stopped just as it fired.
			for l.drain == timer {
				l.claims.Front().Value.(*Claim).leave()
			}
		})
		l.drain = timer
	case !onlyNewcomers && l.drain != nil:
		l.drain.Stop()
		l.drain = nil
	}
}

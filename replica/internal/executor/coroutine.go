package executor

import (
	"context"
	"iter"
	"runtime"
	"slices"
	"sync/atomic"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/replay"
)

// coroutine is a goroutine of a streaming handler: the handler's own, or one that it has begun with
// understudy.Go. It runs only while a turn lets it, and until it parks. So one runs at a time, and
// in the same order on every replica (S4).
//
// A turn and its coroutines hand over to each other as an iterator and its user do, without Go's
// scheduler: next lets the coroutine go on, and returns when it parks. Of the two one is always
// waiting.
//
// User code may have other goroutines, begun with the go statement. What such a one does while its
// coroutine runs can't be told from what that does. So the first of them that parks gives the turn
// back, and waits in its place, and the others are refused: whatever they do, a turn ends once.
type coroutine struct {
	of      caller
	begins  func()                  // nil once it has begun
	ends    func(inTurn bool)       // follows, in a turn
	next    func() (struct{}, bool) // whoever waits goes on, until somebody parks
	parks   func(struct{}) bool     // gives the turn back, and waits for next
	stop    func()                  // ends what exits
	gone    atomic.Bool             // its goroutine has ended, or does
	exits   bool                    // by runtime.Goexit, which isn't to end who has the turn
	until   func() bool             // what it waits for, if that is a condition
	patient bool                    // until alone lets it go on, whatever has become of its call
	since   uint64                  // which one it is of all that have waited for a condition, or a client; 0: neither
	failed  any                     // what until has panicked with
	parked  string                  // what it waits for, as a snapshot says
	over    bool
	number  atomic.Uint64 // its goroutine's, where a test wants to know
}

// caller is the streaming call that a coroutine belongs to.
type caller interface {
	method() *string
	isBroken() bool
}

// coroutines are those of a machine. All but running belongs to who has the turn, which is one
// goroutine after the other: that which has taken it, and each coroutine that it resumes.
type coroutines struct {
	turns    *sequencer                // is told what runs
	numbered bool                      // a test wants to know the goroutines
	running  atomic.Pointer[coroutine] // nil: none; who takes it away gives the turn back
	settled  func()                    // settles what has ended outside of the turns
	acted    func()                    // lets what was begun outside come to its end
	ready    []*coroutine              // may go on, in this order
	waiting  []*coroutine              // for their conditions, in the order in which they parked
	awaited  uint64                    // how many have waited for a condition, or a client

	beforeRun func(*coroutine) // may abandon the coroutine; optional
}

// settle lets the coroutines run, one after the other, until all have parked: first those for which
// something has come, then those whose condition holds by now (S4).
func (cs *coroutines) settle() {
	for c := cs.next(); c != nil; c = cs.next() {
		cs.runs(c)
		cs.acted()
	}
}

// runs lets one run until it parks, or ends.
func (cs *coroutines) runs(c *coroutine) {
	cs.turns.running(c.of.method())
	if cs.beforeRun != nil {
		cs.beforeRun(c)
	}
	if f := c.begins; f != nil {
		c.begins = nil
		c.next, c.stop = iter.Pull(func(parks func(struct{}) bool) {
			c.parks = parks
			cs.begin(c, f)
		})
	}
	if c.gone.Load() { // it ends outside of the turns, or has
		return
	}
	if c.next(); c.exits {
		go c.stop() // which ends with it
	}
}

// sibling returns one that may go on, of those that one handler has begun: all but what waits for a
// change of the state.
func (cs *coroutines) sibling(of caller) *coroutine {
	if c := removeFirst(&cs.ready, func(c *coroutine) bool { return c.of == of }); c != nil {
		return c
	}
	return removeFirst(&cs.waiting, func(c *coroutine) bool { return c.of == of && c.patient && c.holds() })
}

// begin is a coroutine's goroutine.
func (cs *coroutines) begin(c *coroutine, f func()) {
	returned := false
	defer func() { // also when f ends the goroutine
		c.gone.Store(true) // first: a turn that begins now doesn't wait for it
		if cs.running.CompareAndSwap(c, nil) {
			c.ends(true)
			c.over = true
			if c.exits = !returned; c.exits {
				c.parks(struct{}{})
			}
			return
		}
		if cs.turns.take(context.Background()) == nil {
			defer cs.turns.end()
			c.ends(false)
			c.over = true
			cs.settled()
		}
	}()
	if cs.numbered {
		c.number.Store(replay.Goroutine())
	}
	cs.running.Store(c)
	f()
	returned = true
}

func (cs *coroutines) next() *coroutine {
	if c := removeFirst(&cs.ready, func(*coroutine) bool { return true }); c != nil {
		return c
	}
	return removeFirst(&cs.waiting, (*coroutine).holds)
}

// removeFirst removes and returns the first coroutine that matches, or returns nil.
func removeFirst(queue *[]*coroutine, match func(*coroutine) bool) (c *coroutine) {
	if i := slices.IndexFunc(*queue, match); i >= 0 {
		c = (*queue)[i]
		*queue = slices.Delete(*queue, i, i+1)
	}
	return c
}

// starts lets a new coroutine run in this turn.
func (cs *coroutines) starts(of caller, f func(), ends func(inTurn bool)) *coroutine {
	c := &coroutine{of: of, begins: f, ends: ends}
	cs.ready = append(cs.ready, c)
	return c
}

// resumes lets some go on in this turn.
func (cs *coroutines) resumes(some ...*coroutine) { cs.ready = append(cs.ready, some...) }

// park ends what the coroutine that runs does in this turn, after waits has noted for what; it
// returns when a turn lets it go on. It says false to who isn't, or isn't any more, that coroutine.
func (cs *coroutines) park(c *coroutine, what string, waits func()) bool {
	if !cs.running.CompareAndSwap(c, nil) {
		return false
	}
	c.parked = what
	waits()
	for {
		c.parks(struct{}{})
		if c.over { // this isn't its own goroutine, whose end lets this one go
			return false
		}
		cs.running.Store(c) // who has the turn waits by now
		if !c.gone.Load() {
			return true
		}
		// Its own goroutine has ended since the turn looked, and waits for the next one.
		if !cs.running.CompareAndSwap(c, nil) { // its end has given the turn back
			return false
		}
	}
}

// await parks until a condition holds, which is looked at once in each turn, at least.
func (cs *coroutines) await(c *coroutine, until func() bool, patient bool) bool {
	if !cs.park(c, "a condition", func() {
		c.until, c.patient = until, patient
		cs.waits(c)
		cs.waiting = append(cs.waiting, c)
	}) {
		return false
	}
	c.until, c.since = nil, 0
	if p := c.failed; p != nil { // in the goroutine that has asked
		c.failed = nil
		if p == any(errExits) {
			runtime.Goexit()
		}
		panic(p)
	}
	return true
}

// waits numbers what a coroutine waits for, so that those who wait go on in the same order at a
// replica that joins.
func (cs *coroutines) waits(c *coroutine) {
	cs.awaited++
	c.since = cs.awaited
}

// holds says whether one that waits for a condition may go on.
func (c *coroutine) holds() (holds bool) {
	if c.over || c.failed != nil || !c.patient && c.of.isBroken() {
		return true
	}
	returned := false
	defer func() {
		if p := recover(); p != nil {
			c.failed, holds = p, true
		} else if !returned { // this goroutine ends, which has only looked; the next turn ends the one that has asked
			c.failed = errExits
		}
	}()
	holds = c.until()
	returned = true
	return holds
}

var errNoTurn = status.Error(codes.FailedPrecondition,
	"understudy: a streaming handler's goroutine does something outside of its turns: begin it with understudy.Go. Or "+
		"a unary handler sends on a stream: let it change the state, and the stream's own handler say that, with "+
		"understudy.Wait")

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
	owner       coroutineOwner
	body        func()                  // nil once it has begun
	onExit      func(inTurn bool)       // follows, in a turn
	next        func() (struct{}, bool) // whoever waits goes on, until somebody parks
	yield       func(struct{}) bool     // gives the turn back, and waits for next
	stop        func()                  // ends what exits
	exiting     atomic.Bool             // its goroutine has ended, or does
	goexit      bool                    // by runtime.Goexit, which isn't to end who has the turn
	cond        func() bool             // what it waits for, if that is a condition
	ignoreAbort bool                    // until alone lets it go on, whatever has become of its call
	waitSeq     uint64                  // which one it is of all that have waited for a condition, or a client; 0: neither
	condPanic   any                     // what until has panicked with
	waitReason  string                  // what it waits for, as a snapshot says
	done        bool
	goroutineID atomic.Uint64 // its goroutine's, where a test wants to know
}

// caller is the streaming call that a coroutine belongs to.
type coroutineOwner interface {
	method() *string
	isAborted() bool
}

// coroutines are those of a machine. All but running belongs to who has the turn, which is one
// goroutine after the other: that which has taken it, and each coroutine that it resumes.
type scheduler struct {
	turns         *sequencer                // is told what runs
	trackIDs      bool                      // a test wants to know the goroutines
	running       atomic.Pointer[coroutine] // nil: none; who takes it away gives the turn back
	afterLateExit func()                    // settles what has ended outside of the turns
	afterRun      func()                    // lets what was begun outside come to its end
	ready         []*coroutine              // may go on, in this order
	waiting       []*coroutine              // for their conditions, in the order in which they parked
	lastWaitSeq   uint64                    // how many have waited for a condition, or a client

	beforeRun func(*coroutine) // may abandon the coroutine; optional
}

// settle lets the coroutines run, one after the other, until all have parked: first those for which
// something has come, then those whose condition holds by now (S4).
func (s *scheduler) runAll() {
	for c := s.next(); c != nil; c = s.next() {
		s.run(c)
		s.afterRun()
	}
}

// runs lets one run until it parks, or ends.
func (s *scheduler) run(c *coroutine) {
	s.turns.setExecuting(c.owner.method())
	if s.beforeRun != nil {
		s.beforeRun(c)
	}
	if f := c.body; f != nil {
		c.body = nil
		c.next, c.stop = iter.Pull(func(yield func(struct{}) bool) {
			c.yield = yield
			s.runBody(c, f)
		})
	}
	if c.exiting.Load() { // it ends outside of the turns, or has
		return
	}
	if c.next(); c.goexit {
		go c.stop() // which ends with it
	}
}

// sibling returns one that may go on, of those that one handler has begun: all but what waits for a
// change of the state.
func (s *scheduler) nextOf(owner coroutineOwner) *coroutine {
	if c := removeFirst(&s.ready, func(c *coroutine) bool { return c.owner == owner }); c != nil {
		return c
	}
	return removeFirst(&s.waiting, func(c *coroutine) bool { return c.owner == owner && c.ignoreAbort && c.poll() })
}

// begin is a coroutine's goroutine.
func (s *scheduler) runBody(c *coroutine, f func()) {
	returned := false
	defer func() { // also when f ends the goroutine
		c.exiting.Store(true) // first: a turn that begins now doesn't wait for it
		if s.running.CompareAndSwap(c, nil) {
			c.onExit(true)
			c.done = true
			if c.goexit = !returned; c.goexit {
				c.yield(struct{}{})
			}
			return
		}
		if s.turns.acquire(context.Background()) == nil {
			defer s.turns.release()
			c.onExit(false)
			c.done = true
			s.afterLateExit()
		}
	}()
	if s.trackIDs {
		c.goroutineID.Store(replay.GoroutineID())
	}
	s.running.Store(c)
	f()
	returned = true
}

func (s *scheduler) next() *coroutine {
	if c := removeFirst(&s.ready, func(*coroutine) bool { return true }); c != nil {
		return c
	}
	return removeFirst(&s.waiting, (*coroutine).poll)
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
func (s *scheduler) spawn(owner coroutineOwner, f func(), onExit func(inTurn bool)) *coroutine {
	c := &coroutine{owner: owner, body: f, onExit: onExit}
	s.ready = append(s.ready, c)
	return c
}

// resumes lets some go on in this turn.
func (s *scheduler) wake(cs ...*coroutine) { s.ready = append(s.ready, cs...) }

// park ends what the coroutine that runs does in this turn, after waits has noted for what; it
// returns when a turn lets it go on. It says false to who isn't, or isn't any more, that coroutine.
func (s *scheduler) park(c *coroutine, reason string, enqueue func()) bool {
	if !s.running.CompareAndSwap(c, nil) {
		return false
	}
	c.waitReason = reason
	enqueue()
	for {
		c.yield(struct{}{})
		if c.done { // this isn't its own goroutine, whose end lets this one go
			return false
		}
		s.running.Store(c) // who has the turn waits by now
		if !c.exiting.Load() {
			return true
		}
		// Its own goroutine has ended since the turn looked, and waits for the next one.
		if !s.running.CompareAndSwap(c, nil) { // its end has given the turn back
			return false
		}
	}
}

// await parks until a condition holds, which is looked at once in each turn, at least.
func (s *scheduler) await(c *coroutine, cond func() bool, ignoreAbort bool) bool {
	if !s.park(c, "a condition", func() {
		c.cond, c.ignoreAbort = cond, ignoreAbort
		s.assignWaitSeq(c)
		s.waiting = append(s.waiting, c)
	}) {
		return false
	}
	c.cond, c.waitSeq = nil, 0
	if p := c.condPanic; p != nil { // in the goroutine that has asked
		c.condPanic = nil
		if p == any(errGoexit) {
			runtime.Goexit()
		}
		panic(p)
	}
	return true
}

// waits numbers what a coroutine waits for, so that those who wait go on in the same order at a
// replica that joins.
func (s *scheduler) assignWaitSeq(c *coroutine) {
	s.lastWaitSeq++
	c.waitSeq = s.lastWaitSeq
}

// holds says whether one that waits for a condition may go on.
func (c *coroutine) poll() (runnable bool) {
	if c.done || c.condPanic != nil || !c.ignoreAbort && c.owner.isAborted() {
		return true
	}
	returned := false
	defer func() {
		if p := recover(); p != nil {
			c.condPanic, runnable = p, true
		} else if !returned { // this goroutine ends, which has only looked; the next turn ends the one that has asked
			c.condPanic = errGoexit
		}
	}()
	runnable = c.cond()
	returned = true
	return runnable
}

var errNoTurn = status.Error(codes.FailedPrecondition,
	"understudy: a streaming handler's goroutine does something outside of its turns: begin it with understudy.Go. Or "+
		"a unary handler sends on a stream: let it change the state, and the stream's own handler say that, with "+
		"understudy.Wait")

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
	"github.com/understudy-rpc/understudy/orderstate"
)

// coroutine runs a streaming handler or a function passed to understudy.Go. It runs only when the
// turn holder resumes it, and until it parks. Coroutines therefore run one at a time, in the same
// order on every replica. Control passes directly through iter.Pull, bypassing Go's scheduler.
//
// User code may also start unmanaged goroutines with the go statement. Their calls cannot be
// distinguished from those of the running coroutine. The first goroutine to park yields on behalf
// of the coroutine and the others get an error, so control is returned exactly once.
type coroutine struct {
	owner       coroutineOwner
	body        func()                  // nil once started
	onExit      func(inTurn bool)       // called after body, with the turn held
	next        func() (struct{}, bool) // resumes the coroutine and returns when it parks
	yield       func(struct{}) bool     // returns control to the turn holder until the next resume
	stop        func()                  // lets a pending runtime.Goexit finish
	exiting     atomic.Bool             // the goroutine is exiting or has exited
	goexit      bool                    // body called runtime.Goexit, which must not reach the turn holder
	cond        func() bool             // the awaited condition, or nil
	wait        *wait                   // the understudy.Wait behind cond; without one, an abort does not end the wait
	waitSeq     uint64                  // FIFO rank while blocked on a condition or in Send, otherwise 0
	condPanic   any                     // the value that cond panicked with
	waitReason  string                  // stored in checkpoints, and compared after a restore
	receivedAt  orderstate.OrderNum     // the turn of its last Recv, unless it has sent since
	done        bool
	goroutineID atomic.Uint64 // 0 unless scheduler.trackIDs is set
}

// coroutineOwner is the call that a coroutine belongs to.
type coroutineOwner interface {
	method() *string
	isAborted() bool
}

// scheduler runs coroutines deterministically. All fields except running are guarded by the turn,
// which its holder lends to each coroutine that it resumes.
type scheduler struct {
	turns         *sequencer                // notified of the running method, for the watchdog
	trackIDs      bool                      // record goroutine IDs
	running       atomic.Pointer[coroutine] // the active coroutine; the goroutine that clears it must yield
	afterLateExit func()                    // called after a coroutine has exited outside a turn
	afterRun      func(*coroutine)          // completes its side effects, or commits its writes
	ready         []*coroutine              // runnable, in FIFO order
	waiting       []*coroutine              // blocked on conditions, in FIFO order
	lastWaitSeq   uint64

	beforeRun func(*coroutine) // optional hook called before a coroutine resumes; may prevent it from running
}

// runAll runs coroutines until none is runnable. Ready coroutines run before those whose condition
// has become true.
func (s *scheduler) runAll() {
	for c := s.next(); c != nil; c = s.next() {
		s.run(c)
		s.afterRun(c)
	}
}

// run resumes c until it parks or exits.
func (s *scheduler) run(c *coroutine) {
	s.turns.setExecuting(c.owner.method())
	if s.beforeRun != nil {
		s.beforeRun(c)
	}

	// The first run creates the coroutine's goroutine.
	if f := c.body; f != nil {
		c.body = nil
		c.next, c.stop = iter.Pull(func(yield func(struct{}) bool) {
			c.yield = yield
			s.runBody(c, f)
		})
	}

	if c.exiting.Load() { // c exited outside a turn
		return
	}
	c.next()
	if c.goexit {
		go c.stop() // stop propagates the Goexit to its caller
	}
}

// nextOf dequeues a runnable coroutine of owner, or returns nil. It skips those blocked in
// understudy.Wait.
func (s *scheduler) nextOf(owner coroutineOwner) *coroutine {
	if c := removeFirst(&s.ready, func(c *coroutine) bool { return c.owner == owner }); c != nil {
		return c
	}
	return removeFirst(&s.waiting, func(c *coroutine) bool { return c.owner == owner && c.wait == nil && c.poll() })
}

// runBody is the main function of a coroutine's goroutine.
func (s *scheduler) runBody(c *coroutine, f func()) {
	returned := false
	defer func() { // also runs after runtime.Goexit
		c.exiting.Store(true) // set first, so that a new turn does not wait for c

		// Normally c is still the running coroutine, and the turn holder waits for it. After a
		// Goexit it yields instead of ending, because iter.Pull would end the holder too.
		if s.running.CompareAndSwap(c, nil) {
			c.onExit(true)
			c.done = true
			c.goexit = !returned
			if c.goexit {
				c.yield(struct{}{})
			}
			return
		}

		// An unmanaged goroutine has parked in place of c, so that turn has continued without c.
		// onExit changes the stream, and therefore needs the lock.
		if s.turns.acquire(context.Background()) == nil {
			defer s.turns.free()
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

// spawn creates a coroutine that starts in the current turn.
func (s *scheduler) spawn(owner coroutineOwner, f func(), onExit func(inTurn bool)) *coroutine {
	c := &coroutine{owner: owner, body: f, onExit: onExit}
	s.ready = append(s.ready, c)
	return c
}

// wake makes coroutines runnable in the current turn.
func (s *scheduler) wake(cs ...*coroutine) { s.ready = append(s.ready, cs...) }

// park calls enqueue and suspends the coroutine c until a turn resumes it. It returns false if c is
// not running, or exits in the meantime. The caller is then not c itself, but a goroutine that the
// handler has started with the go statement, which the library cannot schedule.
func (s *scheduler) park(c *coroutine, reason string, enqueue func()) bool {
	if !s.running.CompareAndSwap(c, nil) {
		return false
	}
	c.waitReason = reason
	enqueue()

	for {
		c.yield(struct{}{})
		if c.done { // c has exited, so the caller must be a goroutine that user code started with the go statement
			return false
		}

		s.running.Store(c) // the turn holder is blocked in c.next
		if !c.exiting.Load() {
			return true
		}

		// c's goroutine exited after the check in run, and is waiting for the turn.
		if !s.running.CompareAndSwap(c, nil) { // the exit has already returned control
			return false
		}
	}
}

// waitsForCondition is the waitReason of a coroutine in await.
const waitsForCondition = "a condition"

// await parks c until cond is true. Every later turn evaluates cond at least once. w may be nil. It
// returns false if c could not park. cond may run on another goroutine, which saves a panic in
// c.condPanic.
func (s *scheduler) await(c *coroutine, cond func() bool, w *wait) bool {
	if !s.park(c, waitsForCondition, func() {
		c.cond = cond
		c.wait = w
		w.start()
		s.assignWaitSeq(c)
		s.waiting = append(s.waiting, c)
	}) {
		return false
	}

	c.cond = nil
	c.wait = nil
	c.waitSeq = 0

	if p := c.condPanic; p != nil { // re-raise in the goroutine that supplied cond
		c.condPanic = nil
		if p == any(errGoexit) {
			runtime.Goexit()
		}
		panic(p)
	}
	return true
}

// assignWaitSeq records when c blocked, so that a joining replica wakes waiters in the same order.
func (s *scheduler) assignWaitSeq(c *coroutine) {
	s.lastWaitSeq++
	c.waitSeq = s.lastWaitSeq
}

// poll reports whether c, a coroutine that is blocked on a condition, can resume. The goroutine
// that runs the turn (the turn holder) calls it to find the next coroutine to run.
func (c *coroutine) poll() (runnable bool) {
	// A coroutine that has ended, or whose condition has panicked, must leave the queue.
	if c.done || c.condPanic != nil {
		return true
	}

	// c.wait is set if c is in understudy.Wait, which returns when the call is aborted. Otherwise c
	// waits for a function passed to understudy.Go, and keeps waiting until that has returned.
	if c.wait != nil && c.owner.isAborted() {
		return true
	}

	// The condition is user code, but runs on the turn holder's goroutine. Keep a panic for await,
	// which raises it in c, so that it fails only c's own call.
	returned := false
	defer func() {
		if p := recover(); p != nil {
			c.condPanic = p
			runnable = true
		} else if !returned { // cond called Goexit in the turn holder's goroutine; the next poll ends c
			c.condPanic = errGoexit
		}
	}()
	runnable = c.cond()
	returned = true
	return runnable
}

var errNoTurn = status.Error(codes.FailedPrecondition,
	"understudy: stream used outside a turn of its own handler; start goroutines with understudy.Go; "+
		"any other handler must change the state, and let the stream's handler send after understudy.Wait")

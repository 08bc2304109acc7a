package locks

import (
	"context"
	"math"
	"runtime"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// Go's scheduler has no priorities, and gives each runnable goroutine up to 10 ms. Heartbeats and
// acknowledgements therefore stay on time only if few handlers are runnable, so a handler needs a
// token to run. The library cannot see whether a handler computes or blocks. While requests wait,
// it watches for an idle processor instead, and then stops counting the oldest token.
//
// A processor also idles while the operating system has preempted a thread that holds a mutex. All
// handlers that were started meanwhile would then run at once, so the number of uncounted tokens
// may grow only gradually.

const (
	// Each processor has room for two handlers, or for many that are known to be brief.
	processorCapacity = 32
	briefCost         = 1
	fullCost          = processorCapacity / 2

	// idleYield is the time within which two yields return only if nothing else is runnable.
	idleYield = 100 * time.Microsecond
	// growthInterval is the idle time after which 1 + 1/32 more tokens may go uncounted. A yield
	// that takes as long reduces their number.
	growthInterval = time.Millisecond
	// minStallTimeout is how long requests wait while no handler ends and no processor is idle. The
	// handlers may be waiting for them, while other goroutines use the processors.
	minStallTimeout = time.Second
)

// A Token permits a handler to run. The zero value is none.
type Token uint64

// UnlimitedCredit is the initial credit of a Table.
const UnlimitedCredit = math.MaxInt

// processors is the part of the scheduler that issues tokens.
type processors struct {
	capacity int
	free     int // the capacity, less the cost of running; may be negative
	running  []tokenCost
	last     Token
	stops    uint64
	probing  bool
	barrier  func() // see SetBarrier

	uncounted, maxUncounted int // tokens that are no longer in running

	preferredCost    int   // of the tokens in running that went to preferred requests
	preferredWaiters queue // they are also in the line for a processor

	credit int // see SetCredit
}

type tokenCost struct {
	token       Token
	cost        int
	isPreferred bool
}

// issue returns a token, which permits one handler to run, and deducts its cost from the
// processors' free capacity. A handler that is known to be brief costs less.
func (p *processors) issue(brief, isPreferred bool) Token {
	cost := fullCost
	if brief {
		cost = briefCost
	}
	p.last++
	p.free -= cost
	if isPreferred {
		p.preferredCost += cost
	}
	p.running = append(p.running, tokenCost{p.last, cost, isPreferred})
	return p.last
}

func (p *processors) remove(i int) {
	p.free += p.running[i].cost
	if p.running[i].isPreferred {
		p.preferredCost -= p.running[i].cost
	}
	p.running = slices.Delete(p.running, i, i+1)
}

// mayOvertake reports whether r gets a token although none is free. The limit keeps slow preferred
// handlers from taking every token before the calls that have waited longer.
func (p *processors) mayOvertake(r *Request) bool {
	return r.Preferred && p.preferredCost < p.capacity/2
}

// TryStart returns a token if that requires no waiting, and otherwise 0. brief says that the
// handler is expected to return at once, and usesCredit that it adds an entry to the log. A token
// permits one handler to run. Credit limits new entries, so that a slow backup can keep up.
func (t *Table) TryStart(brief, usesCredit bool) Token {
	t.mu.Lock()
	defer t.mu.Unlock()

	// This overtakes no waiting call, because a line exists only while its resource is exhausted.
	lacksCredit := usesCredit && t.s.credit <= 0
	if t.s.free <= 0 || lacksCredit {
		return 0
	}

	if usesCredit {
		t.s.credit--
	}
	return t.s.issue(brief, false)
}

// Start is like TryStart, but waits. r describes the call, and must not be one that holds keys.
// A preferred request must not use credit. The error is ctx.Err() or an *admission.Error.
func (t *Table) Start(ctx context.Context, r *Request, brief, usesCredit bool) (Token, error) {
	r.brief = brief
	if usesCredit {
		if err := t.awaitTurn(ctx, r, resource{kind: creditResource}); err != nil {
			return 0, err
		}
	}
	err := t.awaitTurn(ctx, r, resource{kind: processorResource})
	return r.token, err
}

// awaitTurn waits until dispatchLines has granted res to r.
func (t *Table) awaitTurn(ctx context.Context, r *Request, res resource) error {
	t.mu.Lock()
	if t.s.grant(r, res) {
		t.mu.Unlock()
		return nil
	}

	// The replicas lack CPU time, so the call's replication and reply will be slow too. Shed it
	// earlier, to leave time for those.
	if c := r.Call; c != nil && !c.Expires.IsZero() {
		c.Expires = time.Now().Add(admission.MaxBusyDelay(time.Until(c.Expires)))
	}

	ended := make(chan struct{})
	t.rank(ctx, r, res)
	r.state = awaitingStart
	r.granted = func() { close(ended) }
	if r.Preferred {
		t.s.preferredWaiters.insert(r)
	}
	t.s.join(r, res)

	// Blocked handlers may hold all tokens while the processors idle. Only a probe notices that.
	if res.kind == processorResource && !t.s.probing {
		t.s.probing = true
		go t.probe(t.s.barrier)
	}
	return t.await(ctx, r, ended)
}

// grant gives r credit or a token, if there is any. Credit permits one more entry in the log, and a
// token permits one handler to use a processor.
func (s *scheduler) grant(r *Request, res resource) bool {
	switch {
	case res.kind == creditResource && s.credit > 0:
		s.credit--
	case res.kind == processorResource && s.hasTokenFor(r):
		r.token = s.issue(r.brief, r.Preferred)
	default:
		return false
	}
	return true
}

// hasTokenFor reports whether a processor is free, or r may run without waiting for one.
func (s *scheduler) hasTokenFor(r *Request) bool {
	return s.free > 0 || s.mayOvertake(r)
}

// dispatchLines passes the available credit and tokens to the requests that wait for them. Credit
// permits one more entry in the log, and a token permits one handler to run.
func (s *scheduler) dispatchLines() {
	for len(s.preferredWaiters) > 0 && s.mayOvertake(s.preferredWaiters[0]) {
		r := s.preferredWaiters[0]
		r.token = s.issue(r.brief, true)
		s.callbacks = append(s.callbacks, r.granted)
		s.depart(r, admission.Started)
	}

	for _, res := range [...]resource{{kind: creditResource}, {kind: processorResource}} {
		for l := s.lines[res]; l != nil && l.Len() > 0 && s.grant(l.First().Value, res); {
			r := l.First().Value
			s.callbacks = append(s.callbacks, r.granted)
			s.depart(r, admission.Started)
		}
	}
}

// Stop returns a token.
func (t *Table) Stop(token Token) {
	t.mu.Lock()
	defer t.dispatchAndUnlock()
	t.s.stop(token)
}

// Return is like Stop for a token that was not used, and also returns the credit for it. Credit
// counts the entries that handlers may still add to the log. UnlimitedCredit is the largest int,
// and would overflow.
func (t *Table) Return(token Token) {
	t.mu.Lock()
	defer t.dispatchAndUnlock()
	t.s.stop(token)
	if t.s.credit < UnlimitedCredit {
		t.s.credit++
	}
}

// stop takes a token back. If the probe has stopped counting it, its capacity is free already. The
// probe does that for a handler that seems blocked, by removing its token from p.running.
func (p *processors) stop(token Token) {
	if i := slices.IndexFunc(p.running, func(c tokenCost) bool { return c.token == token }); i >= 0 {
		p.remove(i)
		p.stops++
	} else {
		p.uncounted--
	}
}

// SetCredit sets how many more entries handlers may add to the log. It does not block.
func (t *Table) SetCredit(n int) {
	t.mu.Lock()
	defer t.dispatchAndUnlock()
	t.s.credit = n
}

// SetBarrier sets a function that waits for the mutexes that a request needs between getting its
// token and running its handler. A request that waits for those does not count as blocked.
func (t *Table) SetBarrier(f func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.s.barrier = f
}

// probe lets more handlers start if the running ones seem to be blocked. It runs in its own
// goroutine until no request waits for a token.
//
// A handler needs a token to run. Tokens are limited, so that heartbeats get CPU time, but a
// handler that blocks keeps its token while a processor idles. Each round therefore times a yield.
// If that is quick, nothing else was runnable, so probe uncounts the oldest token: its handler
// continues, but no longer counts towards the limit. At most maxUncounted tokens are uncounted in
// this way.
//
// The loop does not spin: a round either yields for long, sleeps, or uncounts a token.
func (t *Table) probe(barrier func()) {
	var seenStops uint64     // the number of returned tokens, as last seen
	progressAt := time.Now() // when a token was last returned or went uncounted
	stallTimeout := minStallTimeout

	for waiting := true; waiting; {
		began := time.Now()
		barrier() // a handler that waits for the library's own mutexes must not seem blocked
		runtime.Gosched()
		runtime.Gosched() // the scheduler sometimes prefers a goroutine that has just yielded

		t.mu.Lock()
		now := time.Now()
		yieldTime := now.Sub(began)
		p := &t.s.processors
		waiting = t.s.lines[resource{kind: processorResource}] != nil
		p.probing = waiting // if false, the next request that waits starts another probe

		isIdle := yieldTime < idleYield
		isFakeTime := yieldTime <= 0 // in a simulation, where no thread is preempted
		isAtLimit := p.uncounted >= p.maxUncounted && !isFakeTime
		raisedLimit := false
		switch {
		case !waiting: // this is the last round
		case isIdle && isAtLimit:
			// The handlers may all be waiting for a mutex whose holder the operating system has
			// preempted. If many more started, they would all run at once when it resumes. So raise
			// maxUncounted only a little, and pause before using it.
			p.maxUncounted += 1 + p.maxUncounted/32
			raisedLimit = true
		case isIdle:
			p.uncountOldest()
			progressAt = now
		case p.stops != seenStops:
			// The processors are busy and handlers are ending, so the line advances by itself.
			seenStops = p.stops
			progressAt = now
		case now.Sub(progressAt) > stallTimeout:
			// The processors are busy, but no handler ends. If the handlers wait for a request in
			// the line, that is a deadlock, so let one start. They may also just compute for long,
			// so do that less and less often.
			p.uncountOldest()
			progressAt = now
			stallTimeout = 2 * stallTimeout
		}

		// A slow yield means that too much is runnable, which would delay heartbeats.
		if yieldTime >= growthInterval {
			p.maxUncounted = p.maxUncounted * 7 / 8
		}
		t.dispatchAndUnlock()

		if raisedLimit {
			time.Sleep(growthInterval)
		}
	}
}

func (p *processors) uncountOldest() {
	p.remove(0)
	p.uncounted++
}

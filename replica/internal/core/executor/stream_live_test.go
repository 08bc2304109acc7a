package executor

import (
	"context"
	"fmt"
	"runtime"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/live"
	"github.com/understudy-rpc/understudy/replica/internal/locks"
)

// A busyPrimary shares its processors among activities that each repeat until the test ends. A
// handler that sleeps stands for one that computes.
type busyPrimary struct {
	*Machine
	ctx        context.Context
	activities sync.WaitGroup

	mu      sync.Mutex               // guards longest
	longest map[string]time.Duration // the longest wait of each kind of activity
}

// runBusyPrimary calls start to add the activities, and lets them run for 10 s of fake time. It
// returns the longest wait of each kind.
func runBusyPrimary(t *testing.T, processors int, start func(*busyPrimary)) (longest map[string]time.Duration) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()

		before := runtime.GOMAXPROCS(processors)
		p := &busyPrimary{Machine: newMachine(new(lineStore)), ctx: ctx, longest: map[string]time.Duration{}}
		runtime.GOMAXPROCS(before)

		// In fake time a processor always seems idle, unless the probe for one takes time.
		p.SetBarrier(func() { time.Sleep(time.Millisecond) })

		start(p)
		p.activities.Wait()
		time.Sleep(time.Second) // lets the probe end
		longest = p.longest
	})
	return longest
}

// repeat starts n activities. Each waits in begin, works for the time cost, and pauses.
func (p *busyPrimary) repeat(kind string, n int, cost, pause time.Duration, begin func() (stop func(), err error)) {
	for range n {
		p.activities.Go(func() {
			for p.ctx.Err() == nil {
				arrived := time.Now()
				stop, err := begin()

				p.mu.Lock()
				p.longest[kind] = max(p.longest[kind], time.Since(arrived))
				p.mu.Unlock()

				if err == nil {
					time.Sleep(cost)
					stop()
				}
				time.Sleep(pause)
			}
		})
	}
}

// addTurns adds turns of 10 ms that are never shed, like those of stream messages and timers.
func (p *busyPrimary) addTurns(n int, ordered bool) {
	p.repeat("turn", n, 10*time.Millisecond, 0, func() (func(), error) {
		token, err := p.app.locks.Start(p.ctx, &locks.Request{Ordered: ordered}, false, false)
		return func() { p.app.locks.Stop(token) }, err
	})
}

// addSubscribers adds live reads that are due 30 ms after each evaluation.
func (p *busyPrimary) addSubscribers(kind string, n int, cost time.Duration) {
	m := NewMethod("/a.B/"+kind, nil, nil, nil)
	p.repeat(kind, n, cost, 30*time.Millisecond, func() (func(), error) {
		e, err := p.app.startEvaluation(p.ctx, m, make(live.Line, 1))
		return e.stop, err
	})
}

// addCaller adds a user who makes one unary call after another.
func (p *busyPrimary) addCaller() {
	i := &Invocation{Method: NewMethod("/a.B/Get", nil, nil, nil)}
	p.repeat("call", 1, time.Millisecond, 7*time.Millisecond, func() (func(), error) {
		r, err := p.StartRead(p.ctx, i, Arrival{Session: 2})
		return r.Stop, err
	})
}

func wantWaitAtMost(t *testing.T, longest map[string]time.Duration, kind string, limit time.Duration) {
	t.Helper()
	if longest[kind] > limit {
		t.Errorf("a %s has waited for %v, want at most %v", kind, longest[kind], limit)
	}
}

func forEachProcessorCount(t *testing.T, test func(t *testing.T, processors int)) {
	for _, processors := range []int{1, 2, 8} {
		t.Run(fmt.Sprint(processors, " processors"), func(t *testing.T) { test(t, processors) })
	}
}

// The turns make a line of half a second. One round of all evaluations takes 50 ms.
func TestSubscribersAreEvaluatedWhileProcessorsAreFull(t *testing.T) {
	forEachProcessorCount(t, func(t *testing.T, processors int) {
		longest := runBusyPrimary(t, processors, func(p *busyPrimary) {
			p.addTurns(100*processors, false)
			p.addSubscribers("subscriber", 50, time.Millisecond)
			p.addCaller()
		})
		wantWaitAtMost(t, longest, "subscriber", 60*time.Millisecond)
		wantWaitAtMost(t, longest, "call", 30*time.Millisecond)

		longest = runBusyPrimary(t, processors, func(p *busyPrimary) {
			p.addTurns(100*processors, true)
			p.addSubscribers("subscriber", 50, time.Millisecond)
		})
		wantWaitAtMost(t, longest, "subscriber", 60*time.Millisecond)
	})
}

// An evaluation that outlasts its permit must not send the next one to the end of the line.
func TestSlowEvaluationDelaysOthersOnlyWhileItRuns(t *testing.T) {
	forEachProcessorCount(t, func(t *testing.T, processors int) {
		const slow = permitTimeout + 50*time.Millisecond
		longest := runBusyPrimary(t, processors, func(p *busyPrimary) {
			p.addTurns(200*processors, false)
			p.addSubscribers("subscriber", 10, time.Millisecond)
			p.addSubscribers("slow subscriber", 1, slow)
		})
		wantWaitAtMost(t, longest, "subscriber", slow+20*time.Millisecond)
	})
}

func TestEvaluationsDoNotStarveCalls(t *testing.T) {
	forEachProcessorCount(t, func(t *testing.T, processors int) {
		for _, cost := range []time.Duration{time.Millisecond, permitTimeout / 2, 9 * permitTimeout} {
			longest := runBusyPrimary(t, processors, func(p *busyPrimary) {
				p.addTurns(10*processors, false)
				p.addSubscribers("subscriber", 500, cost)
				p.addCaller()
			})

			// At worst, evaluations that have outlasted their permits hold all tokens.
			wantWaitAtMost(t, longest, "call", cost+100*time.Millisecond)
			wantWaitAtMost(t, longest, "turn", 2*cost+200*time.Millisecond)
		}
	})
}

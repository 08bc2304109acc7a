package client

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
)

// gapTracker is the client's state while it measures the service interruption caused by a fault.
// The parent injects the fault and reports its time with control.DoSetFaultTime.
type gapTracker struct {
	faultAt atomic.Pointer[time.Time] // nil before the fault
	calls   atomic.Int64              // completed calls
}

// A caller stops once it has completed settleCalls calls started after the fault and settleFor has
// elapsed.
const (
	settleCalls  = 3
	settleFor    = 300 * time.Millisecond
	errorBackoff = 5 * time.Millisecond // pause after a failed call
	inTransit    = 5 * time.Millisecond // replies this soon after the fault may have been sent before it
)

// callSpan is the start and end time of a successful call.
type callSpan struct{ started, ended time.Time }

// gap generates load until the callers have recovered from a fault, or until bound elapses.
func (l *load) gap(ctx context.Context, callers int, bound time.Duration) control.GapReport {
	l.grow(callers)
	defer func() { // reset now, because control.DoProgress may arrive before the next run starts
		l.gaps.faultAt.Store(nil)
		l.gaps.calls.Store(0)
	}()
	ctx, cancel := context.WithTimeout(ctx, bound)
	defer cancel()
	var (
		mu    sync.Mutex // guards total and all
		total = control.GapReport{Recovered: true}
		all   []callSpan
	)
	var wg sync.WaitGroup
	for _, c := range l.callers[:callers] {
		wg.Go(func() {
			r, calls := l.callThrough(ctx, c, callers)
			mu.Lock()
			defer mu.Unlock()
			total.Calls += r.Calls
			total.Sum += r.Sum
			total.Failed += r.Failed
			total.Recovered = total.Recovered && r.Recovered
			if r.Error != "" {
				total.Error = r.Error
			}
			all = append(all, calls...)
		})
	}
	wg.Wait()
	if faultAt := l.gaps.faultAt.Load(); faultAt != nil {
		total.Slowest, total.FirstReply = gapOf(all, *faultAt)
	}
	return total
}

// callThrough runs one caller until it has recovered from the fault or ctx is done.
func (l *load) callThrough(ctx context.Context, c *caller, callers int) (control.GapReport, []callSpan) {
	var r control.GapReport
	var all []callSpan
	for later := 0; ctx.Err() == nil; {
		client, request := l.next(c, callers)
		started := time.Now()
		err := l.add(ctx, client, request)
		ended := time.Now()
		wait := l.think
		if err == nil {
			r.Calls++
			r.Sum += request.GetDelta()
			all = append(all, callSpan{started, ended})
			l.gaps.calls.Add(1)
			if faultAt := l.gaps.faultAt.Load(); faultAt != nil && started.After(*faultAt) {
				later++
				r.Recovered = later >= settleCalls && ended.Sub(*faultAt) > settleFor
				if r.Recovered {
					break
				}
			}
		} else {
			r.Failed++
			r.Error = err.Error()
			wait = errorBackoff
		}
		if wait > 0 {
			_ = cli.Pause(ctx, wait) // the loop condition checks ctx
		}
	}
	return r, all
}

// gapOf returns the highest latency after the fault and the time until replies resumed. To skip
// replies that were already in transit, it uses the longest pause that starts within inTransit of
// the fault.
func gapOf(all []callSpan, faultAt time.Time) (slowest, first time.Duration) {
	slices.SortFunc(all, func(a, b callSpan) int { return a.ended.Compare(b.ended) })
	last := faultAt
	longestPause := time.Duration(-1)
	for _, c := range all {
		if c.ended.Before(faultAt) {
			continue
		}
		slowest = max(slowest, c.ended.Sub(c.started))
		if s := c.ended.Sub(last); s > longestPause && last.Sub(faultAt) < inTransit {
			longestPause, first = s, c.ended.Sub(faultAt)
		}
		last = c.ended
	}
	return slowest, first
}

package main

import (
	"context"
	"io"
	"sync/atomic"
	"time"

	"github.com/schollz/progressbar/v3"
	"google.golang.org/protobuf/proto"
)

const (
	// maxParallel limits --parallel, and with it the requests in memory and the length of a report.
	maxParallel = 1000
	// interruptTimeout is how long the calls in flight may continue after an interrupt. To cancel
	// them at once would leave their outcomes unknown.
	interruptTimeout = 5 * time.Second
)

// A load makes one unary call for each request of its input, and stops at the first failure.
//
// One goroutine reads the requests and starts a goroutine for each call. The caller of run collects
// the results in the input's order. A request counts against parallel until it is collected, so no
// call is further than that ahead of the oldest one.
type load struct {
	method   *remoteMethod
	invoke   func(context.Context, proto.Message) (proto.Message, error)
	timeout  time.Duration // of each call
	parallel int
	skip     requestSet

	hasFailed atomic.Bool // a call has failed, which may not be collected yet
}

// A loadCall is a request and its result. Read the result only after done is closed.
type loadCall struct {
	request
	done     chan struct{}
	response proto.Message
	failure  error
	outcome  outcome
}

// run prints the responses to out, and the progress to errOut. Canceling ctx interrupts the load.
func (l *load) run(ctx context.Context, input io.Reader, out, errOut io.Writer) error {
	callCtx, cancelCalls := context.WithCancel(context.WithoutCancel(ctx))
	defer cancelCalls()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(interruptTimeout, cancelCalls) })()

	startCtx, stop := context.WithCancel(ctx)
	defer stop()
	slots := make(chan struct{}, l.parallel)
	calls := make(chan *loadCall, l.parallel)
	requests := readRequests(startCtx, newRequestReader(l.method, input, l.skip))
	var isComplete bool // set before calls is closed
	go func() {
		defer close(calls)
		isComplete = l.startCalls(startCtx, callCtx, requests, slots, calls)
	}()

	progress := newCallCounter(out, errOut)
	report := &loadReport{skipped: l.skip}
	for c := range calls {
		<-c.done
		if c.outcome == executed {
			_ = progress.Add(1) // a failure to show the progress must not stop the load
			c.failure = l.method.printResponse(out, c.response)
		}
		report.add(c)
		if c.failure != nil {
			stop()
		}
		<-slots
	}
	_ = progress.Close()

	// An interrupt also ends a pipe's writer, so the end of the input proves nothing after one.
	return report.finish(!isComplete || ctx.Err() != nil)
}

// readRequests reads in a goroutine of its own, because nothing can interrupt a read of the
// standard input. It closes the channel only at the end of the input.
func readRequests(ctx context.Context, rr *requestReader) <-chan request {
	requests := make(chan request)
	go func() {
		for r, ok := rr.next(); ok; r, ok = rr.next() {
			select {
			case requests <- r:
			case <-ctx.Done():
				return
			}
			if r.err != nil {
				return
			}
		}
		close(requests)
	}()
	return requests
}

// startCalls takes a slot for each request, and starts its call with callCtx. It reports whether it
// has reached the end of the input before a failure, or the end of ctx.
func (l *load) startCalls(
	ctx, callCtx context.Context, requests <-chan request, slots chan<- struct{}, calls chan<- *loadCall,
) bool {
	for {
		c := &loadCall{done: make(chan struct{})}
		var ok bool
		select {
		case c.request, ok = <-requests:
			if !ok {
				return true
			}
		case <-ctx.Done():
			return false
		}

		slots <- struct{}{}
		if ctx.Err() != nil || l.hasFailed.Load() {
			return false
		}
		calls <- c
		if c.message != nil {
			go l.call(callCtx, c)
			continue
		}

		c.failure = c.err // nil if the request is skipped
		close(c.done)
		if c.failure != nil {
			return false
		}
	}
}

func (l *load) call(ctx context.Context, c *loadCall) {
	defer close(c.done)
	ctx, cancel := context.WithTimeout(ctx, l.timeout)
	defer cancel()

	response, err := l.invoke(ctx, c.message)
	c.response = response
	c.outcome = outcomeOf(err)
	c.failure = err
	if err != nil {
		l.hasFailed.Store(true)
	}
}

// newCallCounter returns a display of the number and the rate of the calls on errOut, if that is a
// terminal. Responses on a terminal show the progress themselves, and would overwrite it.
func newCallCounter(out, errOut io.Writer) *progressbar.ProgressBar {
	isVisible := isTerminal(errOut) && !isTerminal(out)
	return progressbar.NewOptions64(-1, progressbar.OptionSetWriter(errOut), progressbar.OptionSetVisibility(isVisible),
		progressbar.OptionShowCount(), progressbar.OptionShowIts(), progressbar.OptionSetItsString("calls"),
		progressbar.OptionClearOnFinish(), progressbar.OptionThrottle(100*time.Millisecond),
		progressbar.OptionSetSpinnerChangeInterval(0)) // in v3.19.1 its timer races with Add
}

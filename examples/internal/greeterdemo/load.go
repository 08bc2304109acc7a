package greeterdemo

import (
	"context"
	"fmt"
	"math/rand/v2"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

const (
	callTimeout  = 10 * time.Second
	errorBackoff = 100 * time.Millisecond // pause after a failed call
	ownNames     = 4                      // private names per caller
	sharedNames  = 4
)

// load runs concurrent callers, each with one call in flight. Call Start once, then Stop. The other
// methods are safe for concurrent use.
type load struct {
	demo.Recorder
	ctx      context.Context            // parent context of every call
	greeters []helloworld.GreeterClient // the callers are divided evenly among them
	callers  int
	run      string // random prefix that makes the names unique to this run
	ledger   *ledger

	stopping chan struct{}
	wg       sync.WaitGroup
}

func newLoad(ctx context.Context, callers int, greeters ...helloworld.GreeterClient) *load {
	return &load{
		ctx: ctx, greeters: greeters, callers: callers, run: fmt.Sprintf("%04x", rand.N(1<<16)),
		ledger: newLedger(), stopping: make(chan struct{}),
	}
}

// Start implements demo.Load.
func (l *load) Start() {
	for caller := range l.callers {
		l.wg.Go(func() { l.runCaller(caller) })
	}
}

// Stop implements demo.Load. It waits at most callTimeout for calls in flight.
func (l *load) Stop() any {
	close(l.stopping)
	l.wg.Wait()
	return l.ledger.copy()
}

// runCaller alternates between greeting the caller's private names and the shared names.
func (l *load) runCaller(caller int) {
	greeter := l.greeters[caller%len(l.greeters)]
	for n := 0; ; n++ {
		select {
		case <-l.stopping:
			return
		default:
		}
		name := fmt.Sprintf("%s/caller-%d/%d", l.run, caller, n/2%ownNames)
		if n%2 == 1 {
			name = fmt.Sprintf("%s/shared/%d", l.run, rand.N(sharedNames))
		}
		if l.call(greeter, name) {
			continue
		}
		select {
		case <-l.stopping:
			return
		case <-time.After(errorBackoff):
		}
	}
}

// call makes one call, records its outcome, and reports whether it succeeded.
func (l *load) call(greeter helloworld.GreeterClient, name string) bool {
	floor := l.ledger.begin(name)
	ctx, cancel := context.WithTimeout(l.ctx, callTimeout)
	defer cancel()
	start := time.Now()
	reply, err := greeter.SayHello(ctx, &helloworld.HelloRequest{Name: name})
	var n uint64
	if err == nil {
		n, err = parseGreeting(name, reply.GetMessage())
	}
	switch {
	case err == nil:
		l.ledger.recordReply(name, n)
	case !notExecuted(err):
		l.ledger.recordUnknown(name, floor)
	}
	l.Add(start, err)
	return err == nil
}

// notExecuted reports whether err guarantees that the call was not and will not be executed. All
// other errors leave the outcome unknown. If the library breaks this guarantee, verify finds a
// number that no caller received.
func notExecuted(err error) bool {
	code := status.Code(err)
	return code == codes.Unavailable || code == codes.ResourceExhausted
}

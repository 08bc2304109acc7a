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
	"github.com/understudy-rpc/understudy/examples/internal/demo"
)

const (
	callTimeout = 10 * time.Second
	afterFailed = 100 * time.Millisecond // callers don't spin on errors
	ownNames    = 4                      // of each caller
	sharedNames = 4
)

// A load is callers, each with one call in flight at a time. Its methods may run concurrently, but
// for Start and Stop: first Start, once, then Stop.
type load struct {
	demo.Calls
	ctx     context.Context // of every call
	greeter helloworld.GreeterClient
	callers int
	run     string // begins every name, so that each run's names are new
	ledger  *ledger

	stopping chan struct{}
	calling  sync.WaitGroup
}

func newLoad(ctx context.Context, g helloworld.GreeterClient, callers int) *load {
	return &load{
		ctx: ctx, greeter: g, callers: callers, run: fmt.Sprintf("%04x", rand.N(1<<16)),
		ledger: newLedger(), stopping: make(chan struct{}),
	}
}

// Start implements demo.Load.
func (l *load) Start() {
	for caller := range l.callers {
		l.calling.Go(func() { l.caller(caller) })
	}
}

// Stop implements demo.Load: every caller ends its call, which takes callTimeout at most.
func (l *load) Stop() any {
	close(l.stopping)
	l.calling.Wait()
	return l.ledger.copy()
}

// caller greets names of its own and names that all share, by turns.
func (l *load) caller(caller int) {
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
		if l.call(name) {
			continue
		}
		select {
		case <-l.stopping:
			return
		case <-time.After(afterFailed):
		}
	}
}

// call makes one call, and books its outcome. It is false when the call failed.
func (l *load) call(name string) bool {
	floor := l.ledger.begin(name)
	ctx, cancel := context.WithTimeout(l.ctx, callTimeout)
	defer cancel()
	start := time.Now()
	reply, err := l.greeter.SayHello(ctx, &helloworld.HelloRequest{Name: name})
	var n uint64
	if err == nil {
		n, err = parseGreeting(name, reply.GetMessage())
	}
	switch {
	case err == nil:
		l.ledger.given(name, n)
	case !notExecuted(err):
		l.ledger.unknown(name, floor)
	}
	l.Add(start, err)
	return err == nil
}

// notExecuted says whether a call failed without being executed, now or ever: the library promises
// it for these two codes. Of all other errors the outcome is unknown. (A library that breaks the
// promise shows in the ledger, as a number that nobody was given.)
func notExecuted(err error) bool {
	code := status.Code(err)
	return code == codes.Unavailable || code == codes.ResourceExhausted
}

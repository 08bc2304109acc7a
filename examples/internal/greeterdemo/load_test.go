package greeterdemo

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
)

// fakeClient calls the service directly. Its call function decides the outcome of the nth call,
// counting from 1.
type fakeClient struct {
	server *localGreeter
	calls  atomic.Int64
	call   func(n int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply, error)
}

func (c *fakeClient) SayHello(
	ctx context.Context, req *helloworld.HelloRequest, _ ...grpc.CallOption,
) (*helloworld.HelloReply, error) {
	execute := func() (*helloworld.HelloReply, error) { return c.server.SayHello(ctx, req) }
	return c.call(c.calls.Add(1), execute)
}

type callFunc = func(n int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply, error)

// Four callers make about 100 calls, with a fault injected into the 50th.
func TestLoadRecordsEachOutcome(t *testing.T) {
	t.Parallel()
	inject := func(fault callFunc) callFunc {
		return func(n int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply, error) {
			if n == 50 {
				return fault(n, execute)
			}
			return execute()
		}
	}
	for _, c := range []struct {
		name                     string
		call                     callFunc
		failed, lost, duplicated int
		code                     string
	}{
		{name: "no fault", call: inject(func(_ int64,
			execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply, error) {
			return execute()
		})},
		{name: "rejected and not executed", failed: 1, code: "Unavailable",
			call: inject(func(int64, func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply, error) {
				return nil, status.Error(codes.Unavailable, "no")
			})},
		{name: "rejected but executed", failed: 1, lost: 1, code: "ResourceExhausted",
			call: inject(func(_ int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply,
				error) {
				_, _ = execute()
				return nil, status.Error(codes.ResourceExhausted, "no")
			})},
		{name: "unknown outcome, executed", failed: 1, code: "DeadlineExceeded",
			call: inject(func(_ int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply,
				error) {
				_, _ = execute()
				return nil, status.Error(codes.DeadlineExceeded, "too late")
			})},
		{name: "unknown outcome, not executed", failed: 1, code: "Canceled",
			call: inject(func(int64, func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply, error) {
				return nil, status.Error(codes.Canceled, "never mind")
			})},
		{name: "executed twice", lost: 1,
			call: inject(func(_ int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply,
				error) {
				_, _ = execute()
				return execute()
			})},
		{name: "malformed reply", failed: 1, code: "unreadable reply",
			call: inject(func(_ int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply,
				error) {
				_, err := execute()
				return &helloworld.HelloReply{Message: "Good bye"}, err
			})},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			server := newGreeter(t)
			enough := make(chan struct{})
			l := newLoad(t.Context(), 4,
				&fakeClient{server: server,
					call: func(n int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply,
						error) {
						if n == 100 {
							close(enough)
						}
						return c.call(n, execute)
					}})
			l.Start()
			<-enough
			l.Stop()
			got := l.Tally()
			v := verify(l.ledger.copy(), map[string]map[string]uint64{"a": testService.readCounts(server.tables)}, "a")
			if got.Calls < 100 || got.Failed != c.failed || v.Lost != c.lost || v.Duplicated != c.duplicated {
				t.Errorf("%d calls, %d failed, %d lost, %d duplicated: %q", got.Calls, got.Failed, v.Lost, v.Duplicated,
					v.Findings)
			}
			if f := got.Failures[c.code]; c.code != "" && (f.Count != 1 || f.First == "") || len(got.Failures) > 1 {
				t.Errorf("failures = %v, want only code %q", got.Failures, c.code)
			}
		})
	}
}

// Callers greet both private and shared names.
func TestLoadGreetsSharedAndPrivateNames(t *testing.T) {
	t.Parallel()
	server := newGreeter(t)
	enough := make(chan struct{})
	l := newLoad(t.Context(), 3,
		&fakeClient{server: server,
			call: func(n int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply, error) {
				if n == 2000 {
					close(enough)
				}
				return execute()
			}})
	l.Start()
	<-enough
	l.Stop()
	shared := 0
	own := 0
	for name := range l.ledger.copy() {
		if strings.Contains(name, "/shared/") {
			shared++
		} else {
			own++
		}
	}
	if shared != sharedNames || own < ownNames || own > 3*ownNames {
		t.Errorf("got %d shared and %d private names, want 4 and 4 to 12", shared, own)
	}
}

func TestLoadDividesCallersAmongClients(t *testing.T) {
	t.Parallel()
	server := newGreeter(t)
	arrivals := make(chan int)
	release := make(chan struct{})
	client := func(i int) helloworld.GreeterClient {
		return &fakeClient{server: server,
			call: func(_ int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply, error) {
				select {
				case arrivals <- i:
					<-release
				case <-release:
				}
				return execute()
			}}
	}

	l := newLoad(t.Context(), 4, client(0), client(1))
	l.Start()
	var callers [2]int
	for range 4 {
		callers[<-arrivals]++
	}
	close(release)
	l.Stop()

	if callers != [2]int{2, 2} {
		t.Errorf("the clients have %v callers, want 2 each", callers)
	}
}

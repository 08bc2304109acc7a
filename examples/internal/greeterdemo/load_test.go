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

// direct is a client without a network: call is asked what becomes of the nth call, from 1.
type direct struct {
	server *lockedService
	calls  atomic.Int64
	call   func(n int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply, error)
}

func (d *direct) SayHello(
	ctx context.Context, req *helloworld.HelloRequest, _ ...grpc.CallOption,
) (*helloworld.HelloReply, error) {
	execute := func() (*helloworld.HelloReply, error) { return d.server.SayHello(ctx, req) }
	return d.call(d.calls.Add(1), execute)
}

type outcomeOf = func(n int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply, error)

// What a load of four callers makes of a hundred calls or so, one of which is strange.
func TestLoadBooksEachOutcome(t *testing.T) {
	t.Parallel()
	strange := func(what outcomeOf) outcomeOf {
		return func(n int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply, error) {
			if n == 50 {
				return what(n, execute)
			}
			return execute()
		}
	}
	for _, c := range []struct {
		claim                    string
		call                     outcomeOf
		failed, lost, duplicated int
		code                     string
	}{
		{claim: "all well", call: strange(func(_ int64,
			execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply, error) {
			return execute()
		})},
		{claim: "refused and not executed", failed: 1, code: "Unavailable",
			call: strange(func(int64, func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply, error) {
				return nil, status.Error(codes.Unavailable, "no")
			})},
		{claim: "refused, yet executed: a promise broken", failed: 1, lost: 1, code: "ResourceExhausted",
			call: strange(func(_ int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply,
				error) {
				_, _ = execute()
				return nil, status.Error(codes.ResourceExhausted, "no")
			})},
		{claim: "unknown and executed", failed: 1, code: "DeadlineExceeded",
			call: strange(func(_ int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply,
				error) {
				_, _ = execute()
				return nil, status.Error(codes.DeadlineExceeded, "too late")
			})},
		{claim: "unknown and not executed", failed: 1, code: "Canceled",
			call: strange(func(int64, func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply, error) {
				return nil, status.Error(codes.Canceled, "never mind")
			})},
		{claim: "executed twice", lost: 1,
			call: strange(func(_ int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply,
				error) {
				_, _ = execute()
				return execute()
			})},
		{claim: "no greeting", failed: 1, code: "unreadable reply",
			call: strange(func(_ int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply,
				error) {
				_, err := execute()
				return &helloworld.HelloReply{Message: "Good bye"}, err
			})},
	} {
		t.Run(c.claim, func(t *testing.T) {
			t.Parallel()
			server, enough := newGreeter(), make(chan struct{})
			l := newLoad(t.Context(),
				&direct{server: server,
					call: func(n int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply,
						error) {
						if n == 100 {
							close(enough)
						}
						return c.call(n, execute)
					}}, 4)
			l.Start()
			<-enough
			l.Stop()
			got := l.Tally()
			v := judge(l.ledger.copy(), map[string]map[string]uint64{"a": readCounts(t, server)}, "a")
			if got.Calls < 100 || got.Failed != c.failed || v.Lost != c.lost || v.Duplicated != c.duplicated {
				t.Errorf("%d calls, %d failed, %d lost, %d duplicated: %q", got.Calls, got.Failed, v.Lost, v.Duplicated,
					v.Findings)
			}
			if f := got.Failures[c.code]; c.code != "" && (f.Count != 1 || f.First == "") || len(got.Failures) > 1 {
				t.Errorf("failures: %v", got.Failures)
			}
		})
	}
}

// Callers greet names of their own and shared ones.
func TestLoadSharesNames(t *testing.T) {
	t.Parallel()
	server, enough := newGreeter(), make(chan struct{})
	l := newLoad(t.Context(),
		&direct{server: server,
			call: func(n int64, execute func() (*helloworld.HelloReply, error)) (*helloworld.HelloReply, error) {
				if n == 2000 {
					close(enough)
				}
				return execute()
			}}, 3)
	l.Start()
	<-enough
	l.Stop()
	shared, own := 0, 0
	for name := range l.ledger.copy() {
		if strings.Contains(name, "/shared/") {
			shared++
		} else {
			own++
		}
	}
	if shared != sharedNames || own < ownNames || own > 3*ownNames {
		t.Errorf("%d shared names, %d own", shared, own)
	}
}

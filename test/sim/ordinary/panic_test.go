package ordinary

import (
	"context"
	"runtime"
	"runtime/debug"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/understudytest"
)

func writeAndPanic(ctx context.Context) (string, error) {
	put(ctx, "ann", "half")
	panic("injected")
}

func justPanic(context.Context) (string, error) { panic("injected") }

// A recovery is a recovery interceptor that records the stacks of the panics.
type recovery struct {
	mu     sync.Mutex
	stacks []string
}

func (r *recovery) intercept(
	ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler,
) (_ any, err error) {
	defer func() {
		if p := recover(); p != nil {
			r.mu.Lock()
			defer r.mu.Unlock()
			r.stacks = append(r.stacks, string(debug.Stack()))
			err = status.Errorf(codes.DataLoss, "recovered %v", p)
		}
	}()
	return next(ctx, req)
}

func (r *recovery) take() (stacks []string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	stacks, r.stacks = r.stacks, nil
	return stacks
}

func TestPanicReachesTheRecoveryInterceptorOnceWithItsStack(t *testing.T) {
	t.Parallel()
	for position, option := range map[string]func(grpc.UnaryServerInterceptor) grpc.ServerOption{
		"before the library": grpc.UnaryInterceptor,
		"after the library": func(i grpc.UnaryServerInterceptor) grpc.ServerOption {
			return grpc.ChainUnaryInterceptor(i)
		},
	} {
		t.Run(position, func(t *testing.T) {
			forEach(t, routes, func(t *testing.T, dial route) {
				r := new(recovery)
				g := build{}.start(t, understudytest.ServerOptions(option(r.intercept)))
				conn := dial(g)

				check := func(method, name string, h handler) {
					_, err := invoke(t.Context(), conn, method, "ann", h)
					stacks := r.take()
					if status.Convert(err).Message() != "recovered injected" || len(stacks) != 1 {
						t.Fatalf("%s has returned %v, after %d reports", method, err, len(stacks))
					}
					if !strings.Contains(stacks[0], name) {
						t.Errorf("the stack lacks the handler:\n%s", stacks[0])
					}
				}
				for range everyMode {
					check(write, "writeAndPanic", writeAndPanic)
					check(read, "justPanic", justPanic)
				}
				g.wantRow("ann", "")
				g.wantEqualReplicas()
			})
		})
	}
}

// onAnotherGoroutine is an interceptor like those that enforce a timeout.
func onAnotherGoroutine(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	var resp any
	err := status.Error(codes.Internal, "the handler has exited")
	var wg sync.WaitGroup
	wg.Go(func() { resp, err = next(ctx, req) })
	wg.Wait()
	return resp, err
}

func TestPanicThatNothingRecoversFailsOnlyItsCall(t *testing.T) {
	t.Parallel()
	for name, opts := range map[string][]grpc.ServerOption{
		"no interceptor":    nil,
		"another goroutine": {grpc.ChainUnaryInterceptor(onAnotherGoroutine)},
	} {
		t.Run(name, func(t *testing.T) {
			forEach(t, routes, func(t *testing.T, dial route) {
				g := build{}.start(t, understudytest.ServerOptions(opts...))
				conn := dial(g)
				for range everyMode {
					_, err := invoke(t.Context(), conn, write, "ann", writeAndPanic)
					g.wantCode(err, codes.Internal)
					_, err = invoke(t.Context(), conn, read, "ann", justPanic)
					g.wantCode(err, codes.Internal)
				}

				g.write("ann", appendTo("ann", "next"))
				g.wantRow("ann", "next")
				g.wantEqualReplicas()
			})
		})
	}
}

func TestHandlerThatExitsItsGoroutineFreesItsKeys(t *testing.T) {
	forEach(t, routes, func(t *testing.T, dial route) {
		g := build{}.start(t)
		conn := dial(g)
		for range everyMode {
			ctx, cancel := context.WithTimeout(t.Context(), time.Second)
			_, err := invoke(ctx, conn, write, "ann", func(ctx context.Context) (string, error) {
				put(ctx, "ann", "half")
				runtime.Goexit()
				return "", nil
			})
			cancel()
			if err == nil {
				t.Fatal("the call has succeeded")
			}
		}

		g.wantWithin(100*time.Millisecond, "the next call", func() { g.write("ann", appendTo("ann", "next")) })
		g.wantRow("ann", "next")
	})
}

func TestPanicOfATimerBacksOff(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		var runs atomic.Int32
		g := build{remind: func(ctx context.Context) (string, error) {
			runs.Add(1)
			return writeAndPanic(ctx)
		}}.start(t)
		g.remindIn("ann", time.Second)
		time.Sleep(10 * time.Second)

		if n := runs.Load(); n < 2 || n > 10 {
			t.Errorf("the timer has run %d times in 9 s", n)
		}
		g.wantRow("ann", "")
		g.wantEqualReplicas()
	})
}

// postToLedger returns a handler that makes a one-way call with each of the given handlers.
func postToLedger(posts ...handler) handler {
	return func(ctx context.Context) (string, error) {
		for _, h := range posts {
			if err := running(ctx).ledger.Invoke(ctx, post, request("ann", h), new(emptypb.Empty)); err != nil {
				return "", err
			}
		}
		return "", nil
	}
}

func TestPanicOfAOneWayCallBlocksNoOutbox(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		front, ledger := build{}.startWithLedger(t)
		front.write("ann", postToLedger(appendTo("ann", "first;"), writeAndPanic, appendTo("ann", "last;")))
		time.Sleep(time.Second)

		ledger.wantRow("ann", "first;last;")
		if got := front.status().Outbox; got.Dead != 1 || got.Calls != 0 {
			t.Errorf("the outbox is %+v, want only a dead letter", got)
		}
		front.wantEqualReplicas()
		ledger.wantEqualReplicas()
	})
}

func TestOneWayCallThatTimesOutIsRetriedInItsPlace(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		front, ledger := build{}.startWithLedger(t)
		hang := hangUntilTheEnd(t)
		var runs atomic.Int32
		hangOnce := func(ctx context.Context) (string, error) {
			reply, err := appendTo("ann", "second;")(ctx)
			if runs.Add(1) == 1 {
				hang()
			}
			return reply, err
		}
		front.write("ann", postToLedger(appendTo("ann", "first;"), hangOnce, appendTo("ann", "last;")))
		time.Sleep(20 * time.Second)

		ledger.wantRow("ann", "first;second;last;")
		ledger.wantEqualReplicas()
	})
}

func TestOneWayCallThatTimesOutBlocksNoQueueOfAClient(t *testing.T) {
	inBubble(t, func(t *testing.T) {
		g := build{}.start(t)
		slow := func(ctx context.Context) (string, error) {
			<-ctx.Done()
			return "", nil
		}
		for _, h := range []handler{slow, appendTo("ann", "next")} {
			g.must(g.conn.Invoke(t.Context(), post, request("ann", h), new(emptypb.Empty)))
		}

		time.Sleep(15 * time.Second)
		g.wantRow("ann", "next")
	})
}

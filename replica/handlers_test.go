package replica_test

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// A handler that calls runtime.Goexit, as t.FailNow does, fails promptly with the same error on
// every replica, and does not block other calls.
func TestHandlerGoexitGivesSameErrorOnAllReplicas(t *testing.T) {
	t.Parallel()
	for _, level := range []understudy.Level{understudy.Reflected, understudy.Stable} {
		t.Run(level.String(), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				l := &replyLoss{value: "lost", kill: true}
				l.c = startPings(t, func(ctx context.Context, value string) error {
					_ = l.hook(ctx, value)
					if value != "first" && value != "innocent" {
						runtime.Goexit()
					}
					return nil
				}, understudytest.Level(level))
				c := l.c
				conn := c.Dial("client")
				other := c.Dial("other")
				mustSend(t, other, "first")
				start := time.Now()
				_, bad := send(t.Context(), conn, "bad")
				wantStatus(t, "first call", bad, codes.Internal, "Ping called runtime.Goexit")
				if took := time.Since(start); took > time.Second {
					t.Errorf("call failed after %v, want at most 1s", took)
				}
				mustSend(t, other, "innocent")
				wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "first", "bad", "innocent")
				_, lost := send(t.Context(), conn, "lost") // answered by the new primary
				l.dead.Wait()
				if lost == nil || bad.Error() != lost.Error() {
					t.Errorf("old primary returned %q, new primary returned %q; want equal errors", bad, lost)
				}
				wantExecutedOnce(t, agreedTurns(t, c, 1, 2), "first", "bad", "innocent", "lost")
			})
		})
	}
}

func TestBackupContinuesBatchAfterHandlerGoexit(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startPings(t, func(_ context.Context, value string) error {
			if strings.HasSuffix(value, "0") || strings.HasSuffix(value, "1") {
				runtime.Goexit()
			}
			return nil
		})
		conn := c.Dial("client")
		var calls sync.WaitGroup
		var values []string
		for i := range 100 {
			v := fmt.Sprint("value ", i)
			values = append(values, v)
			calls.Go(func() {
				if _, err := send(t.Context(), conn, v); (err != nil) != (i%10 < 2) {
					t.Errorf("%s: error = %v, want one only if the handler called Goexit", v, err)
				}
			})
		}
		calls.Wait()
		wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), values...)
	})
}

// If a server interceptor calls runtime.Goexit before the handler, the call fails without being
// executed. If it does so afterwards, the repeated attempt gets the handler's reply.
func TestServerInterceptorGoexit(t *testing.T) {
	t.Parallel()
	early := onValue("bad", func(context.Context, any, *grpc.UnaryServerInfo, grpc.UnaryHandler) (any, error) {
		runtime.Goexit()
		return nil, nil
	})
	var exited atomic.Bool
	late := onValue("bad",
		func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
			reply, err := handler(ctx, req)
			if !exited.Swap(true) {
				runtime.Goexit()
			}
			return reply, err
		})
	for name, tt := range map[string]struct {
		exits    grpc.UnaryServerInterceptor
		executed bool
	}{"before the handler": {early, false}, "after the handler": {late, true}} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := startPings(t, nil, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(tt.exits)))
				conn := c.Dial("client")
				resp, err := send(t.Context(), conn, "bad")
				values := []string{"good"}
				if tt.executed {
					values = append(values, "bad")
					if err != nil || resp.GetValue() != "bad" {
						t.Errorf("got %v, %v; want the handler's reply", resp, err)
					}
				} else {
					wantStatus(t, "the call", err, codes.Internal, "called runtime.Goexit")
				}
				mustSend(t, conn, "good")
				wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), values...)
			})
		})
	}
}

func TestPanicIsLoggedWithItsStack(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		logged := &logBuffer{}
		c := startPings(t, func(_ context.Context, value string) error {
			if value == "bad" {
				panicInHandler()
			}
			return nil
		}, understudytest.Logger(slog.New(slog.NewTextHandler(logged, nil))))
		_, err := send(t.Context(), c.Dial("client"), "bad")
		wantStatus(t, "the call", err, codes.Internal, "Ping panicked")
		synctest.Wait()
		for _, substr := range []string{"Ping", "no such thing", "panicInHandler", "handlers_test.go"} {
			if !logged.contains(substr) {
				t.Errorf("log does not contain %q", substr)
			}
		}
	})
}

func panicInHandler() { panic("no such thing") }

// As in plain gRPC, a handler that returns (nil, nil) sends an empty message.
func TestNilReplyIsSentAsEmptyMessage(t *testing.T) {
	t.Parallel()
	for name, reply := range map[string]any{"typed": (*wrapperspb.StringValue)(nil), "untyped": nil} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				desc := grpc.ServiceDesc{ServiceName: "test.Nil", HandlerType: (*any)(nil), Methods: []grpc.MethodDesc{{
					MethodName: "Say",
					Handler: func(srv any, ctx context.Context, dec func(any) error,
						i grpc.UnaryServerInterceptor) (any, error) {
						in := new(wrapperspb.StringValue)
						if err := dec(in); err != nil {
							return nil, err
						}
						h := func(context.Context, any) (any, error) { return reply, nil }
						if i == nil {
							return h(ctx, in)
						}
						return i(ctx, in, &grpc.UnaryServerInfo{Server: srv, FullMethod: "/test.Nil/Say"}, h)
					},
				}}}
				c := newReflected(t, 2, func(s grpc.ServiceRegistrar) replica.Snapshotter {
					s.RegisterService(&desc, nil)
					return noState{}
				})
				conn := c.Dial("client")
				for range 2 {
					got := wrapperspb.String("from before")
					ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
					err := conn.Invoke(ctx, "/test.Nil/Say", wrapperspb.String("x"), got)
					cancel()
					if err != nil || got.Value != "" {
						t.Errorf("reply = %q, %v; want an empty message", got, err)
					}
				}
				c.AwaitExecuted()
			})
		})
	}
}

// noState is a Snapshotter with an empty state.
type noState struct{}

func (noState) Snapshot() (func(io.Writer) error, error) {
	return func(io.Writer) error { return nil }, nil
}
func (noState) Restore(io.Reader) error { return nil }

// A session auth hook that panics or calls runtime.Goexit rejects the session without crashing the
// process.
func TestSessionAuthPanicRejectsSession(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startPings(t, nil, understudytest.ReplicaOptions(replica.WithSessionAuth(func(ctx context.Context) error {
			_, err := checkToken(ctx)
			switch {
			case err == nil:
				return nil
			case strings.Contains(err.Error(), "bad token"):
				panic("a secret")
			}
			runtime.Goexit()
			return nil
		})))
		mustSend(t, c.Dial("good", grpc.WithPerRPCCredentials(token("good"))), "first")
		for _, conn := range []*grpc.ClientConn{c.Dial("bad", grpc.WithPerRPCCredentials(token("bad"))),
			c.Dial("none")} {
			ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
			_, err := send(ctx, conn, "bad")
			cancel()
			wantStatus(t, "the call", err, codes.DeadlineExceeded, "nothing was sent",
				"WithSessionAuth function panicked")
			if strings.Contains(err.Error(), "secret") {
				t.Errorf("error leaks the panic value to the client: %v", err)
			}
		}
		wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "first")
	})
}

// A failover hook that blocks or panics delays neither calls nor shutdown.
func TestFailoverHookMayBlockOrPanic(t *testing.T) {
	t.Parallel()
	for name, hook := range map[string]func(chan struct{}){
		"blocks": func(over chan struct{}) { <-over },
		"panics": func(chan struct{}) { panic("no such thing") },
		"exits":  func(chan struct{}) { runtime.Goexit() },
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				over := make(chan struct{})
				t.Cleanup(func() { close(over) }) // runs after the cluster's cleanup has stopped the replicas
				c := startPings(t, nil, understudytest.ReplicaOptions(replica.WithFailoverHook(func(replica.Failover) {
					hook(over)
				})))
				conn := c.Dial("client")
				mustSend(t, conn, "first")
				c.Kill(c.Primary())
				mustSend(t, conn, "second")
				wantExecutedOnce(t, agreedTurns(t, c, c.Primary()), "first", "second")
			})
		})
	}
}

package replica_test

import (
	"context"
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/auth"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/recovery"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	understudyv1 "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// onValue applies intercept only to Ping requests with the given value.
func onValue(value string, intercept grpc.UnaryServerInterceptor) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
		if p, ok := req.(*testpb.PingRequest); ok && p.Value == value {
			return intercept(ctx, req, info, handler)
		}
		return handler(ctx, req)
	}
}

// If an inner interceptor replies without calling the handler, the request is not executed, even
// after a failover.
func TestShortCircuitedCallIsNotExecuted(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cache := onValue("known", func(context.Context, any, *grpc.UnaryServerInfo, grpc.UnaryHandler) (any, error) {
			return &testpb.PingResponse{Value: "known", Counter: -1}, nil
		})
		c := startPings(t, nil, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(cache)))
		conn := c.Dial("client")
		mustSend(t, conn, "first")
		var trailer metadata.MD
		resp, err := send(t.Context(), conn, "known", grpc.Trailer(&trailer))
		if err != nil || resp.GetCounter() != -1 {
			t.Errorf("Ping = %v, %v; want the interceptor's reply", resp, err)
		}
		mustSend(t, conn, "second")
		c.Kill(c.Primary())
		mustSend(t, conn, "third")
		wantExecutedOnce(t, agreedTurns(t, c, c.Primary()), "first", "second", "third")
		if resp, err := send(t.Context(), conn, "known"); err != nil || resp.GetCounter() != -1 {
			t.Errorf("Ping after the failover = %v, %v; want the interceptor's reply", resp, err)
		}
	})
}

// If an outer interceptor replies without calling the handler, the reply lacks the protocol header.
// The client cannot determine the call's outcome and returns Internal.
func TestReplyWithoutProtocolHeaderIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		cache := onValue("known", func(context.Context, any, *grpc.UnaryServerInfo, grpc.UnaryHandler) (any, error) {
			return &testpb.PingResponse{Value: "known", Counter: -1}, nil
		})
		c := startPings(t, nil, understudytest.ServerOptions(grpc.UnaryInterceptor(cache)))
		conn := c.Dial("client")
		_, err := send(t.Context(), conn, "known")
		wantStatus(t, "the call", err, codes.Internal, "without a valid header")
		mustSend(t, conn, "other")
		wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "other")
	})
}

// An interceptor panics before ("early") or after ("late") the handler. The cases put the recovery
// middleware before or after Understudy's interceptor.
func TestInterceptorThatPanicsLeavesNoCallInFlight(t *testing.T) {
	t.Parallel()
	recovered := recovery.UnaryServerInterceptor(recovery.WithRecoveryHandlerContext(new(counter).recovered))
	early := onValue("bad", func(context.Context, any, *grpc.UnaryServerInfo, grpc.UnaryHandler) (any, error) {
		panic("early")
	})
	late := onValue("bad",
		func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
			_, _ = handler(ctx, req)
			panic("late")
		})
	for name, tt := range map[string]struct {
		options  []grpc.ServerOption
		executed bool
	}{
		"early, recovery before": {[]grpc.ServerOption{grpc.UnaryInterceptor(recovered),
			grpc.ChainUnaryInterceptor(early)}, false},
		"early, recovery after": {[]grpc.ServerOption{grpc.ChainUnaryInterceptor(recovered, early)},
			false},
		"late, recovery before": {[]grpc.ServerOption{grpc.UnaryInterceptor(recovered),
			grpc.ChainUnaryInterceptor(late)}, true},
		"late, recovery after": {[]grpc.ServerOption{grpc.ChainUnaryInterceptor(recovered, late)},
			true},
		"early, both outer": {[]grpc.ServerOption{grpc.UnaryInterceptor(chainTwo(recovered, early))},
			false},
		"late, both outer": {[]grpc.ServerOption{grpc.UnaryInterceptor(chainTwo(recovered, late))},
			true},
		"late, recovery both before and after": {[]grpc.ServerOption{grpc.UnaryInterceptor(recovered),
			grpc.ChainUnaryInterceptor(recovered, late)}, true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := startPings(t, nil, understudytest.ServerOptions(tt.options...))
				conn := c.Dial("client")
				values := []string{"first"}
				mustSend(t, conn, "first")
				start := time.Now()
				_, err := send(t.Context(), conn, "bad")
				wantStatus(t, "the call", err, codes.Internal, "recovered")
				if took := time.Since(start); took > time.Second {
					t.Errorf("call failed after %v, want at most 1s", took)
				}
				if tt.executed {
					values = append(values, "bad")
				}
				mustSend(t, conn, "second")
				wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), append(values, "second")...)
				c.Kill(c.Primary())
				mustSend(t, conn, "third")
				wantExecutedOnce(t, agreedTurns(t, c, c.Primary()), append(values, "second", "third")...)
			})
		})
	}
}

// An interceptor calls the handler asynchronously and returns early. If the handler has started,
// the caller gets its reply; otherwise it never runs.
func TestInterceptorReturningEarlyLosesNoReply(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		before   time.Duration // delay before the handler is called
		executed bool
	}{
		"handler running":     {0, true},
		"handler not started": {2 * time.Second, false},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				impatient := onValue("slow",
					func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any,
						error) {
						replies := make(chan any, 1)
						go func() {
							time.Sleep(tt.before)
							reply, _ := handler(context.WithoutCancel(ctx), req)
							replies <- reply
						}()
						select {
						case reply := <-replies:
							return reply, nil
						case <-time.After(time.Second):
							return nil, status.Error(codes.Unavailable, "too slow")
						}
					})
				slow := func(_ context.Context, value string) error {
					if value == "slow" {
						time.Sleep(3 * time.Second)
					}
					return nil
				}
				c := startPings(t, slow, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(impatient)))
				conn := c.Dial("client")
				values := []string{"first"}
				mustSend(t, conn, "first")
				resp, err := send(t.Context(), conn, "slow")
				if tt.executed {
					values = append(values, "slow")
					if err != nil || resp.GetValue() != "slow" {
						t.Errorf("got %v, %v; want the handler's reply", resp, err)
					}
				} else {
					wantStatus(t, "the call", err, codes.Unavailable, "too slow")
				}
				time.Sleep(5 * time.Second) // long enough for a late execution to show
				mustSend(t, conn, "second")
				wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), append(values, "second")...)
			})
		})
	}
}

// Outer recovery middleware converts a panic to Unavailable. The client retries with the same
// sequence number, and the call executes once.
func TestCallIsRetriedAfterInterceptorPanic(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		recovered := recovery.UnaryServerInterceptor(recovery.WithRecoveryHandler(func(p any) error {
			return status.Errorf(codes.Unavailable, "%v", p)
		}))
		a := new(arrivals)
		panicked := false
		panicOnce := onValue("bad",
			func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
				if !panicked {
					panicked = true
					panic("once")
				}
				return handler(ctx, req)
			})
		c := startPings(t, nil, understudytest.ServerOptions(grpc.UnaryInterceptor(chainTwo(a.record, recovered)),
			grpc.ChainUnaryInterceptor(panicOnce)))
		mustSend(t, c.Dial("client"), "bad")
		if times, q := a.count("bad"); times != 2 || q != 1 {
			t.Errorf("got %d attempts with %d sequence numbers, want 2 with 1", times, q)
		}
		wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "bad")
	})
}

// chainTwo combines two interceptors into one.
func chainTwo(outer, inner grpc.UnaryServerInterceptor) grpc.UnaryServerInterceptor {
	return func(ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
		return outer(ctx, req, info, func(ctx context.Context, req any) (any, error) {
			return inner(ctx, req, info, handler)
		})
	}
}

// No replica executes a call that the auth middleware rejects. The session stream bypasses the
// inner stream interceptor.
func TestUnauthenticatedCallsAreNotExecuted(t *testing.T) {
	t.Parallel()
	for pos, where := range positions {
		t.Run(where, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := startPings(t, nil, understudytest.ServerOptions(serverSide(new(counter))["auth"][pos],
					grpc.ChainStreamInterceptor(auth.StreamServerInterceptor(checkToken))))
				good := c.Dial("good", grpc.WithPerRPCCredentials(token("good")))
				bad := c.Dial("bad", grpc.WithPerRPCCredentials(token("bad")))
				none := c.Dial("none")
				mustSend(t, good, "first")
				for range 3 {
					_, err := send(t.Context(), bad, "bad")
					wantStatus(t, "the call", err, codes.Unauthenticated, "a bad token")
					_, err = send(t.Context(), none, "none")
					wantStatus(t, "the call", err, codes.Unauthenticated, "with bearer")
				}
				mustSend(t, good, "second")
				wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "first", "second")
				c.Kill(c.Primary())
				_, err := send(t.Context(), bad, "bad")
				wantStatus(t, "the call", err, codes.Unauthenticated, "a bad token")
				mustSend(t, good, "third")
				wantExecutedOnce(t, agreedTurns(t, c, c.Primary()), "first", "second", "third")
			})
		})
	}
}

// An auth interceptor chained before Understudy's also checks the session stream, so a client
// without a token fails immediately.
func TestOuterAuthInterceptorSeesSessionStream(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startPings(
			t, nil, understudytest.ServerOptions(grpc.StreamInterceptor(auth.StreamServerInterceptor(checkToken))),
		)
		mustSend(t, c.Dial("good", grpc.WithPerRPCCredentials(token("good"))), "first")
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		_, err := send(ctx, c.Dial("none"), "none")
		wantStatus(t, "the call", err, codes.Unauthenticated, "nothing was sent",
			"every replica rejects this client", "with bearer")
		if ctx.Err() != nil {
			t.Error("the call waited for its deadline")
		}
		wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "first")
	})
}

func TestSessionAuthRejectsBadToken(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := startPings(t, nil, understudytest.ReplicaOptions(replica.WithSessionAuth(func(ctx context.Context) error {
			_, err := checkToken(ctx)
			return err
		})))
		mustSend(t, c.Dial("good", grpc.WithPerRPCCredentials(token("good"))), "first")
		ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
		defer cancel()
		_, err := send(ctx, c.Dial("bad", grpc.WithPerRPCCredentials(token("bad"))), "bad")
		wantStatus(t, "the call", err, codes.Unauthenticated, "nothing was sent", "a bad token")
		if ctx.Err() != nil {
			t.Error("the call waited for its deadline")
		}
		wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "first")
	})
}

func TestServerOptionsWorkInAnyPosition(t *testing.T) {
	t.Parallel()
	guard := []grpc.ServerOption{grpc.ChainUnaryInterceptor(auth.UnaryServerInterceptor(checkToken)),
		grpc.ChainStreamInterceptor(auth.StreamServerInterceptor(checkToken))}
	for i, name := range []string{"first", "last", "middle"} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				l := newServerEnv(t)
				var states []*ping
				for n := range 3 {
					p := &ping{}
					r, lis := l.newReplica(fmt.Sprint("replica", n), p, replica.WithoutContextValues())
					base := interceptor.ServerOptions(r)
					options := [][]grpc.ServerOption{append(base, guard...),
						append(append([]grpc.ServerOption(nil), guard...),
							base...), append([]grpc.ServerOption{guard[0]}, append(base, guard[1])...)}[i]
					s := grpc.NewServer(options...)
					testpb.RegisterTestServiceServer(testservice.UnaryOnly(r.Registrar(s)), p)
					l.serve(r, s, lis)
					states = append(states, p)
				}
				good := l.dial("good", grpc.WithPerRPCCredentials(token("good")))
				mustSend(t, good, "x")
				_, err := send(t.Context(), l.dial("bad", grpc.WithPerRPCCredentials(sessionOnly{token("good")})), "y")
				wantStatus(t, "the call", err, codes.Unauthenticated, "with bearer")
				time.Sleep(time.Second) // let the backups catch up
				for _, p := range states {
					wantExecutedOnce(t, p.history(), "x")
				}
			})
		})
	}
}

// sessionOnly attaches its token to the session stream but not to calls.
type sessionOnly struct{ token }

func (k sessionOnly) GetRequestMetadata(ctx context.Context, uri ...string) (map[string]string, error) {
	info, _ := credentials.RequestInfoFromContext(ctx)
	if info.Method != understudyv1.Connection_Attach_FullMethodName {
		return nil, nil
	}
	return k.token.GetRequestMetadata(ctx, uri...)
}

func TestInterceptorsInEitherPositionSeeEveryAttempt(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		before := new(arrivals)
		after := new(arrivals)
		l := &replyLoss{value: "x"}
		l.c = startPings(t, l.hook,
			understudytest.ServerOptions(grpc.UnaryInterceptor(before.record),
				grpc.ChainUnaryInterceptor(after.record)))
		c := l.c
		conn := c.Dial("client")
		mustSend(t, conn, "first")
		mustSend(t, conn, "x")
		if times, q := before.count("x"); times != 2 || q != 1 {
			t.Errorf("outer interceptor saw %d attempts with %d sequence numbers, want 2 with 1", times, q)
		}
		if times, _ := after.count("x"); times != 2 {
			t.Errorf("inner interceptor saw %d attempts, want 2", times)
		}
		wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "first", "x")
	})
}

package scenario

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/fakestore"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func addWithoutDeadline(ctx context.Context, conn *grpc.ClientConn) error {
	return conn.Invoke(ctx, "/test.Counter/Add", wrapperspb.String("x"), new(wrapperspb.Int64Value))
}

func dialPlaintext(t *testing.T, target string, opts ...grpc.DialOption) *grpc.ClientConn {
	conn, err := grpc.NewClient(target, append(opts, grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// A nested call that receives no reply ends at the user's timeout, or at the default if none is
// set.
func TestNestedCallUsesTheGivenTimeout(t *testing.T) {
	const config = `{"methodConfig":[{"name":[{"service":"test.Counter"}],"timeout":"12s"}]}`
	type dialer func(t *testing.T) *grpc.ClientConn
	emptyGroup := func(opts ...transport.Option) dialer {
		return func(t *testing.T) *grpc.ClientConn {
			store := transport.WithStore(memory.NewStore())
			return dialPlaintext(t, "replicated:///empty", interceptor.DialOptions(append(opts, store)...)...)
		}
	}
	external := func(opts ...grpc.DialOption) dialer {
		return func(t *testing.T) *grpc.ClientConn {
			return dialPlaintext(t, "passthrough:///shop:1", append(append(interceptor.ExternalDialOptions(), opts...),
				grpc.WithContextDialer(simnet.New().Dialer("buyer")),
				grpc.WithDefaultCallOptions(grpc.WaitForReady(true)))...)
		}
	}
	for name, tc := range map[string]struct {
		dial           dialer
		deadline, want time.Duration
	}{
		"group, default":            {emptyGroup(), 0, 10 * time.Second},
		"group, short deadline":     {emptyGroup(), time.Second, time.Second},
		"group, long deadline":      {emptyGroup(), 12 * time.Second, 12 * time.Second},
		"group, WithDefaultTimeout": {emptyGroup(transport.WithDefaultTimeout(30 * time.Second)), 0, 30 * time.Second},
		"group, service config":     {emptyGroup(transport.WithServiceConfig(config)), 0, 12 * time.Second},
		"external, default":         {external(), 0, 10 * time.Second},
		"external, long deadline":   {external(), 12 * time.Second, 12 * time.Second},
		"external, service config":  {external(grpc.WithDefaultServiceConfig(config)), 0, 12 * time.Second},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newReflected(t, 2, registerHooked(func(h *hooked) {
					conn := tc.dial(t)
					h.handle = func(ctx context.Context, _ string) (int64, error) {
						if tc.deadline > 0 {
							var cancel context.CancelFunc
							ctx, cancel = context.WithTimeout(ctx, tc.deadline)
							defer cancel()
						}
						return 0, addWithoutDeadline(ctx, conn)
					}
				}), understudytest.ClientOptions(transport.WithDefaultTimeout(time.Minute)),
					understudytest.Logger(verbose))
				start := time.Now()
				before := c.View()
				err := addWithoutDeadline(t.Context(), c.Dial("client"))
				if took := time.Since(start).Round(time.Second); err == nil || took != tc.want {
					t.Errorf("the call ended after %v, want %v: %v", took, tc.want, err)
				}
				if now := c.View(); now.Epoch != before.Epoch || fmt.Sprint(now.InSync) != fmt.Sprint(before.InSync) {
					t.Errorf("waiting for the nested call changed the epoch or the in-sync set: %+v", now)
				}
			})
		})
	}
}

// hungStore is an election store whose Problem method blocks until its context is done.
type hungStore struct{ election.Election }

func (hungStore) Problem(ctx context.Context) error {
	<-ctx.Done()
	return ctx.Err()
}

func TestStoreDiagnosisDoesNotOutlastDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := memory.NewStore()
		store.SetDown(true)
		conn := dialPlaintext(t, "replicated:///test",
			interceptor.DialOptions(transport.WithStore(fakestore.Of(hungStore{store.Client("test")})))...)
		const timeout = 20 * time.Millisecond
		ctx, cancel := context.WithTimeout(t.Context(), timeout)
		defer cancel()
		start := time.Now()
		err := addWithoutDeadline(ctx, conn)
		if took := time.Since(start); status.Code(err) != codes.DeadlineExceeded || took != timeout {
			t.Errorf("the call ended after %v with %v, want DeadlineExceeded after 20ms", took, err)
		}
	})
}

func TestStopAndHandoverWaitForSlowTurnWithinDeadline(t *testing.T) {
	for name, leave := range map[string]func(*replica.Replica, context.Context) error{
		"Stop":     (*replica.Replica).Stop,
		"Handover": func(r *replica.Replica, ctx context.Context) error { return r.Handover(ctx, "") },
	} {
		for _, sideEffect := range []bool{false, true} {
			t.Run(fmt.Sprint(name, " side effect ", sideEffect), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					var runs atomic.Int64
					slow := func(context.Context) ([]byte, error) {
						runs.Add(1)
						time.Sleep(3 * time.Second)
						return nil, nil
					}
					c := newReflected(t, 2, registerHooked(func(h *hooked) {
						h.handle = func(ctx context.Context, _ string) (n int64, err error) {
							if sideEffect {
								_, err = understudy.SideEffect(ctx, "effect", slow)
							} else {
								_, err = slow(ctx)
							}
							return 0, err
						}
					}), understudytest.Logger(verbose))
					conn := c.Dial("client")
					done := make(chan error, 1)
					go func() { done <- addWithoutDeadline(t.Context(), conn) }()
					time.Sleep(100 * time.Millisecond)
					ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
					defer cancel()
					if err := leave(c.Replica(0), ctx); err != nil {
						t.Error(err)
					}
					if err := <-done; err != nil {
						t.Error(err)
					}
					if sideEffect && runs.Load() != 1 {
						t.Errorf("the side effect ran %d times, want 1", runs.Load())
					}
					c.Primary() // the cleanup verifies that Serve abandoned no handler
				})
			})
		}
	}
}

// slowHealth is an unreplicated service.
type slowHealth struct {
	healthpb.UnimplementedHealthServer
}

func (slowHealth) Check(context.Context, *healthpb.HealthCheckRequest) (*healthpb.HealthCheckResponse, error) {
	time.Sleep(3 * time.Second)
	return new(healthpb.HealthCheckResponse), nil
}

func TestStopWaitsForUnreplicatedCallWithinDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		net := simnet.New()
		start := time.Now()
		lis, _ := net.Listen("replica")
		peers, _ := net.Listen("replica")
		r, err := replica.New(t.Context(), "etcd:///test", replica.Stateless(), replica.WithName("replica"),
			replica.WithStore(memory.NewStore()), replica.WithPeerListener(peers, nil, nil),
			replica.WithInsecurePeers(),
			replica.WithClock(func() time.Duration { return time.Since(start) }), replica.WithLogger(verbose))
		if err != nil {
			t.Fatal(err)
		}
		s := grpc.NewServer(interceptor.ServerOptions(r)...)
		healthpb.RegisterHealthServer(s, slowHealth{})
		served := make(chan error, 1)
		go func() { served <- r.Serve(t.Context(), s, lis) }()
		conn := dialPlaintext(t, "passthrough:///"+lis.Addr().String(), grpc.WithContextDialer(net.Dialer("client")))
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		time.AfterFunc(100*time.Millisecond, func() { _ = r.Stop(ctx) })
		if _, err := healthpb.NewHealthClient(conn).Check(ctx, new(healthpb.HealthCheckRequest)); err != nil {
			t.Error(err)
		}
		if err := <-served; err != nil {
			t.Error(err)
		}
		time.Sleep(3 * time.Second) // let an abandoned handler return
	})
}

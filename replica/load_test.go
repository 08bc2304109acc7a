package replica_test

import (
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// traffic is how a series of calls has traveled.
type traffic struct {
	calls, multiplexed, relayed int
	toBackup, fromBackup        int // writes between the first client and replica 1
	slowest                     time.Duration
}

// makeCalls makes each client call once per interval, all at the same moments.
func makeCalls(t *testing.T, c *understudytest.Cluster, conns []*grpc.ClientConn, rounds int,
	interval time.Duration,
) traffic {
	before := c.Replica(0).Status()
	writes := c.Network().Writes()
	r := traffic{calls: rounds * len(conns)}
	for range rounds {
		began := time.Now()
		var callers sync.WaitGroup
		for _, conn := range conns {
			callers.Go(func() { mustWrite(t, conn, "x") })
		}
		callers.Wait()
		r.slowest = max(r.slowest, time.Since(began))
		time.Sleep(interval - time.Since(began))
	}
	after := c.Replica(0).Status()
	r.multiplexed = int(after.Multiplexed - before.Multiplexed)
	r.relayed = int(after.Relayed - before.Relayed)
	to := simnet.Link{From: "client0", To: "replica1"}
	from := simnet.Link{From: "replica1", To: "client0"}
	r.toBackup, r.fromBackup = c.Network().Writes()[to]-writes[to], c.Network().Writes()[from]-writes[from]
	return r
}

func startClients(t *testing.T, n int, opts ...understudytest.Option) (*understudytest.Cluster, []*grpc.ClientConn) {
	c := understudytest.New(t, 3, registerRecorder,
		append(opts, understudytest.Level(understudy.Stable), understudytest.Logger(verbose))...)
	var conns []*grpc.ClientConn
	for i := range n {
		conns = append(conns, c.Dial(fmt.Sprint("client", i)))
		mustWrite(t, conns[i], "first")
	}
	time.Sleep(10 * time.Millisecond) // let the sessions attach to the backups
	return c, conns
}

// No client is busy by itself: the primary measures the calls of all sessions.
func TestModeFollowsTheMeasuredLoad(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, conns := startClients(t, 4, understudytest.Load(nil))
		wantQuiet := func(when string) {
			r := makeCalls(t, c, conns, 20, 60*time.Millisecond)
			if r.multiplexed > 0 || r.relayed > 0 || r.toBackup < 20 || r.fromBackup < 20 {
				t.Errorf("%s: got %+v, want RPCs, with a copy to the backup and its acknowledgement", when, r)
			}
		}
		wantQuiet("at first")
		makeCalls(t, c, conns, 300, time.Millisecond)
		if r := makeCalls(t, c, conns, 50, time.Millisecond); r.multiplexed != r.calls || r.relayed != r.calls {
			t.Errorf("at 4,000 calls/s: got %+v, want every call multiplexed and relayed", r)
		}
		time.Sleep(1600 * time.Millisecond)
		wantQuiet("afterwards")
	})
}

func TestSteadyRateBelowTheThresholdKeepsThePatentsPath(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, conns := startClients(t, 2, understudytest.Load(nil))
		r := makeCalls(t, c, conns, 300, 2*time.Second/195)
		if r.multiplexed > 0 || r.relayed > 0 || r.toBackup < 300 {
			t.Errorf("at 195 calls/s: got %+v, want RPCs, each with a copy to the backup", r)
		}
	})
}

func TestShortBurstIsBatched(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, conns := startClients(t, 4, understudytest.Load(nil))
		r := makeCalls(t, c, conns, 50, time.Millisecond)
		if r.calls-r.multiplexed > 50 || r.calls-r.relayed > 50 {
			t.Errorf("got %+v, want all but the first 50 calls multiplexed and relayed", r)
		}
	})
}

func TestCrowdedPrimaryCollectsAcknowledgements(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c, conns := startClients(t, 2, understudytest.Load(fakeload.Crowded))
		if r := makeCalls(t, c, conns, 20, time.Millisecond); r.toBackup > 0 || r.fromBackup > 0 {
			t.Errorf("got %+v, want no messages between the client and the backup", r)
		}
		const delay = 50 * time.Millisecond
		c.Network().Slow(simnet.Link{From: "replica1", To: "replica0"}, delay)
		if r := makeCalls(t, c, conns, 1, 0); r.slowest < delay {
			t.Errorf("a call took %v, but the backup's acknowledgement takes %v", r.slowest, delay)
		}
	})
}

// If the backups left an acknowledgement to a primary that had not held the reply, or the other way
// round, the call would wait for a heartbeat.
func TestSwitchingModesDelaysNoCall(t *testing.T) {
	t.Parallel()
	for _, period := range []time.Duration{37 * time.Microsecond, 430 * time.Microsecond, 3 * time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			c, conns := startClients(t, 4, understudytest.Load(fakeload.Flapping(period)))
			r := makeCalls(t, c, conns, 100, 0)
			if r.slowest > 4*time.Millisecond || r.relayed == 0 || r.relayed == r.calls {
				t.Errorf("switching every %v: got %+v, want fast calls, some of them relayed", period, r)
			}
		})
	}
}

// A proxy sees only RPCs, and so does this interceptor.
func TestPolicyOnRPCsTakesEffectWithinASecond(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var revoked atomic.Bool
		c, conns := startClients(t, 1, understudytest.Load(fakeload.Busy),
			understudytest.ServerOptions(grpc.ChainUnaryInterceptor(
				func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
					_, multiplexed := grpc.ServerTransportStreamFromContext(ctx).(interface{ SeqNum() uint64 })
					if revoked.Load() && !multiplexed {
						return nil, status.Error(codes.PermissionDenied, "revoked")
					}
					return next(ctx, req)
				})))
		if r := makeCalls(t, c, conns, 220, 10*time.Millisecond); r.calls-r.multiplexed != 4 {
			t.Errorf("got %+v in 2.2 s, want one RPC every 500 ms", r)
		}
		revoked.Store(true)
		for began := time.Now(); time.Since(began) < 2*time.Second; time.Sleep(10 * time.Millisecond) {
			sent := time.Since(began)
			if err := conns[0].Invoke(t.Context(), write, nil, new(wrapperspb.Int64Value)); err == nil &&
				sent >= wire.GrantDuration {
				t.Fatalf("a call succeeded %v after the revocation", sent)
			}
		}
	})
}

// proxiedConn has another address than the one that the server sees.
type proxiedConn struct{ net.Conn }

func (proxiedConn) LocalAddr() net.Addr { return &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1), Port: 1} }

func TestCallsRemainRPCs(t *testing.T) {
	t.Parallel()
	type dialOption = func(*understudytest.Cluster) grpc.DialOption
	for name, tt := range map[string]struct {
		group  understudytest.Option
		client dialOption
	}{
		"WithoutMultiplexing": {group: understudytest.ReplicaOptions(replica.WithoutMultiplexing())},
		"tap handle": {group: understudytest.ServerOptions(grpc.InTapHandle(
			func(ctx context.Context, _ *tap.Info) (context.Context, error) { return ctx, nil }))},
		"retry policy": {group: understudytest.ClientOptions(transport.WithServiceConfig(`{"methodConfig": [{
			"name": [{}], "retryPolicy": {"maxAttempts": 2, "initialBackoff": "1s", "maxBackoff": "1s",
			"backoffMultiplier": 1, "retryableStatusCodes": ["ABORTED"]}}]}`))},
		"proxy": {client: func(c *understudytest.Cluster) grpc.DialOption {
			return grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) {
				conn, err := c.Network().Dialer("client0")(ctx, addr)
				return proxiedConn{conn}, err
			})
		}},
		"later interceptor": {client: func(*understudytest.Cluster) grpc.DialOption {
			return grpc.WithChainUnaryInterceptor(func(ctx context.Context, method string, req, reply any,
				conn *grpc.ClientConn, next grpc.UnaryInvoker, opts ...grpc.CallOption,
			) error {
				return next(ctx, method, req, reply, conn, opts...)
			})
		}},
		"metadata on the session stream": {client: func(*understudytest.Cluster) grpc.DialOption {
			return grpc.WithChainStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc,
				conn *grpc.ClientConn, method string, next grpc.Streamer, opts ...grpc.CallOption,
			) (grpc.ClientStream, error) {
				return next(metadata.AppendToOutgoingContext(ctx, "token", "x"), desc, conn, method, opts...)
			})
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				opts := []understudytest.Option{understudytest.Load(fakeload.Busy)}
				dial := []grpc.DialOption(nil)
				if tt.group != nil {
					opts = append(opts, tt.group)
				}
				c, _ := startClients(t, 0, opts...)
				if tt.client != nil {
					dial = append(dial, tt.client(c))
				}
				r := makeCalls(t, c, []*grpc.ClientConn{c.Dial("client0", dial...)}, 5, time.Millisecond)
				if r.multiplexed > 0 || r.relayed == 0 {
					t.Errorf("got %+v, want relayed RPCs", r)
				}
			})
		})
	}
}

// obtainGrant makes the session's first call, as an RPC.
func (env *hostileEnv) obtainGrant() {
	env.t.Helper()
	h := env.header(1)
	h.Relay = true
	if reply, err := env.call(0, h, "grant"); err != nil || !reply.GetGranted() {
		env.t.Fatalf("got %v, %v, want a grant", reply, err)
	}
	env.wrote = append(env.wrote, "grant")
}

// multiplex sends a call on st and returns the reply.
func (env *hostileEnv) multiplex(st stream, f *pb.Frame, md metadata.MD) *pb.Reply {
	env.t.Helper()
	f.Relay = true
	sendAttach(env.t, st, &pb.AttachRequest{CallEpoch: env.epoch, Tick: f.SeqNum, Frames: []*pb.Frame{f},
		Metadata: []*pb.CallMetadata{{CallId: f.SeqNum, Entries: wire.MetadataToProto(md)}}})
	for {
		resp, err := st.Recv()
		if err != nil {
			env.t.Fatal(err)
		}
		if replies := resp.GetReplies().GetReplies(); len(replies) > 0 {
			return replies[0]
		}
	}
}

func TestPrimaryEnforcesGrants(t *testing.T) {
	t.Parallel()
	for name, tt := range map[string]struct {
		before  func(*hostileEnv, *pb.Frame)
		granted bool
	}{
		"granted": {func(env *hostileEnv, _ *pb.Frame) { env.obtainGrant() }, true},
		"no RPC":  {func(*hostileEnv, *pb.Frame) {}, false},
		"expired": {func(env *hostileEnv, _ *pb.Frame) { env.obtainGrant(); time.Sleep(wire.GrantDuration) }, false},
		"other method": {func(env *hostileEnv, f *pb.Frame) {
			env.obtainGrant()
			f.Method += "2"
		}, false},
		"rejected RPC": {func(env *hostileEnv, _ *pb.Frame) {
			h := env.header(1)
			h.DestEpoch++
			_, _ = env.call(0, h, "rejected")
		}, false},
		"RPC on another connection": {func(env *hostileEnv, _ *pb.Frame) {
			env.conns[0] = env.dial("hostile", "replica0:1")
			h := env.header(1)
			h.Relay = true
			if _, err := env.call(0, h, "elsewhere"); err != nil {
				env.t.Fatal(err)
			}
			env.wrote = append(env.wrote, "elsewhere")
		}, false},
		"new stream": {func(env *hostileEnv, _ *pb.Frame) {
			env.obtainGrant()
			env.attached = env.attachOwn(0)
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				env := newHostileEnv(t, understudytest.Load(fakeload.Busy))
				f := env.frame(2, "x")
				tt.before(env, f)
				if reply := env.multiplex(env.attached, f, nil); reply.GetNeedsRpc() == tt.granted {
					t.Errorf("got %v, want a request for an RPC only without a grant", reply)
				}
				if tt.granted {
					env.wrote = append(env.wrote, "x")
				}
				env.checkServing()
			})
		})
	}
}

// A proxy applies its policy to an RPC's header, and the client chooses when the message follows.
func TestWithheldRequestDoesNotExtendGrant(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		env := newHostileEnv(t, understudytest.Load(fakeload.Busy))
		h := env.header(1)
		h.Relay = true
		header, _ := marshalHeader(h)
		rpc, err := env.conns[0].NewStream(metadata.AppendToOutgoingContext(t.Context(), wire.HeaderKey, header),
			&grpc.StreamDesc{}, write)
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(wire.GrantDuration)
		err = errors.Join(rpc.SendMsg(wrapperspb.String("late")), rpc.RecvMsg(new(wrapperspb.Int64Value)))
		if err != nil {
			t.Fatal(err)
		}
		if reply := env.multiplex(env.attached, env.frame(2, "x"), nil); !reply.GetNeedsRpc() {
			t.Errorf("got %v a second after the RPC's header, want a request for an RPC", reply)
		}
	})
}

func TestInterceptorsErrorDoesNotDependOnLoad(t *testing.T) {
	t.Parallel()
	for _, load := range []fakeload.Func{fakeload.Quiet, fakeload.Busy} {
		synctest.Test(t, func(t *testing.T) {
			errs := map[codes.Code]error{
				codes.Canceled:         context.Canceled,
				codes.DeadlineExceeded: fmt.Errorf("check the token: %w", context.DeadlineExceeded),
				codes.PermissionDenied: status.Error(codes.PermissionDenied, "unknown token \xff"),
			}
			_, conns := startClients(t, 1, understudytest.Load(load),
				understudytest.ServerOptions(grpc.ChainUnaryInterceptor(
					func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
						for code, err := range errs {
							if slices.Contains(metadata.ValueFromIncomingContext(ctx, "fail"), code.String()) {
								return nil, err
							}
						}
						return next(ctx, req)
					})))
			for code, want := range errs {
				ctx := metadata.AppendToOutgoingContext(t.Context(), "fail", code.String())
				if err := conns[0].Invoke(ctx, write, nil, new(wrapperspb.Int64Value)); status.Code(err) != code {
					t.Errorf("the interceptor returned %q, but the caller got %v", want, err)
				}
			}
		})
	}
}

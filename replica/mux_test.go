package replica_test

import (
	"context"
	"errors"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// These tests cover behaviour specific to multiplexing. Most other tests run while the primary
// keeps switching modes.

// statsRecorder is a stats.Handler that counts events and records each call's status code.
type statsRecorder struct {
	mu    sync.Mutex // guards the fields below
	ended map[string][]codes.Code
	saw   map[string]int // event counts by type
	rpcs  bool           // records only RPCs; otherwise only multiplexed calls
}

type methodKey struct{}

func (r *statsRecorder) TagRPC(ctx context.Context, info *stats.RPCTagInfo) context.Context {
	callers := make([]uintptr, 1)
	runtime.Callers(2, callers)
	if caller, _ := runtime.CallersFrames(callers).Next(); strings.HasPrefix(caller.Function, "google.") != r.rpcs {
		return ctx
	}
	return context.WithValue(ctx, r, info.FullMethodName)
}

func (r *statsRecorder) HandleRPC(ctx context.Context, s stats.RPCStats) {
	method, ok := ctx.Value(r).(string)
	if !ok {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.ended == nil {
		r.ended = map[string][]codes.Code{}
		r.saw = map[string]int{}
	}
	if !strings.HasPrefix(method, "/understudy.") {
		r.saw[fmt.Sprintf("%T", s)]++
	}
	if s, ok := s.(*stats.End); ok {
		r.ended[method] = append(r.ended[method], status.Code(s.Error))
	}
}

func (r *statsRecorder) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context {
	return ctx
}
func (r *statsRecorder) HandleConn(context.Context, stats.ConnStats) {}

// pings returns and clears the status codes of the finished Ping calls.
func (r *statsRecorder) pings() []codes.Code {
	r.mu.Lock()
	defer r.mu.Unlock()
	ended := r.ended[testpb.TestService_Ping_FullMethodName]
	delete(r.ended, testpb.TestService_Ping_FullMethodName)
	return ended
}

// muxEnv is a group with a busy primary and four stats handlers. The fields rpcs (server) and own
// (client) record RPCs; served (server) and calls (client) record multiplexed calls.
type muxEnv struct {
	c                        *understudytest.Cluster
	rpcs, served, calls, own statsRecorder
}

func newMuxEnv(t *testing.T, w turnHook, opts ...understudytest.Option) *muxEnv {
	t.Helper()
	s := new(muxEnv)
	s.c = startPings(t, w, append(s.options(), opts...)...)
	return s
}

func (s *muxEnv) options() []understudytest.Option {
	s.rpcs.rpcs, s.own.rpcs = true, true
	return []understudytest.Option{understudytest.Load(fakeload.Busy),
		understudytest.ServerOptions(grpc.StatsHandler(&s.rpcs), grpc.StatsHandler(&s.served))}
}

// dial connects a client and warms it up, so that its next calls are multiplexed.
func (s *muxEnv) dial(t *testing.T, opts ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	conn := s.c.Dial("client", append(opts, grpc.WithStatsHandler(&s.own), grpc.WithStatsHandler(&s.calls))...)
	s.obtainGrant(t, conn)
	return conn
}

// obtainGrant makes a call, which must be an RPC, and resets the stats handlers.
func (s *muxEnv) obtainGrant(t *testing.T, conn *grpc.ClientConn) {
	t.Helper()
	mustSend(t, conn, "first")
	time.Sleep(10 * time.Millisecond)
	for _, w := range []*statsRecorder{&s.rpcs, &s.served, &s.calls, &s.own} {
		w.pings()
	}
}

// Some call options and large requests need their own RPC. Either way, exactly one stats handler on
// each side sees the call.
func TestMultiplexingEligibilityAndStats(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newMuxEnv(t, nil)
		conn := s.dial(t)
		sent := 0
		for name, tt := range map[string]struct {
			rpcs int
			opts []grpc.CallOption
			size int
		}{
			"no options":      {},
			"grpc.Header":     {opts: []grpc.CallOption{grpc.Header(&metadata.MD{})}},
			"size limit":      {opts: []grpc.CallOption{grpc.MaxCallRecvMsgSize(1 << 20)}},
			"WaitForReady":    {opts: []grpc.CallOption{grpc.WaitForReady(true)}},
			"call level":      {opts: []grpc.CallOption{transport.CallLevel(4)}},
			"a compressor":    {rpcs: 1, opts: []grpc.CallOption{grpc.UseCompressor(gzip.Name)}},
			"credentials":     {opts: []grpc.CallOption{grpc.PerRPCCredentials(token("x"))}},
			"grpc.Peer":       {rpcs: 1, opts: []grpc.CallOption{grpc.Peer(new(peer.Peer))}},
			"a large request": {rpcs: 1, size: wire.MaxInMessage + 1},
		} {
			value := fmt.Sprint(name, strings.Repeat("x", tt.size))
			if _, err := send(t.Context(), conn, value, tt.opts...); err != nil {
				t.Errorf("%s: %v", name, err)
			}
			sent++
			time.Sleep(time.Millisecond) // let the stats handlers run
			for side, has := range map[string][2]int{
				"gRPC's server": {len(s.rpcs.pings()), tt.rpcs}, "gRPC's client": {len(s.own.pings()), tt.rpcs},
				"mux server": {len(s.served.pings()), 1 - tt.rpcs}, "mux client": {len(s.calls.pings()), 1 - tt.rpcs},
			} {
				if has[0] != has[1] {
					t.Errorf("%s: %s reported %d calls, want %d", name, side, has[0], has[1])
				}
			}
		}
		if n := len(agreedTurns(t, s.c, 0, 1, 2)); n != sent+1 {
			t.Errorf("executed %d calls, want %d", n, sent+1)
		}
		// Multiplexed calls must emit the same event types as RPCs, on both sides.
		for _, side := range [][2]*statsRecorder{{&s.calls, &s.own}, {&s.served, &s.rpcs}} {
			for event := range side[1].saw {
				if side[0].saw[event] == 0 && event != "*stats.DelayedPickComplete" {
					t.Errorf("RPCs emit %s, but multiplexed calls do not", event)
				}
			}
		}
	})
}

// Cancellation and deadlines of a multiplexed call reach the server's interceptors, without
// affecting other calls on the stream.
func TestMultiplexedCallPropagatesCancellation(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		ended := make(chan error, 1)
		waits := onValue("waits", func(ctx context.Context, _ any, _ *grpc.UnaryServerInfo,
			_ grpc.UnaryHandler) (any, error) {
			<-ctx.Done()
			ended <- ctx.Err()
			return nil, status.FromContextError(ctx.Err()).Err()
		})
		s := newMuxEnv(t, nil, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(waits)))
		conn := s.dial(t)
		for _, tt := range []struct {
			name   string
			within func(context.Context) (context.Context, context.CancelFunc)
			err    error
			code   codes.Code
		}{
			{"cancelled", func(ctx context.Context) (context.Context, context.CancelFunc) {
				ctx, cancel := context.WithCancel(ctx)
				time.AfterFunc(time.Second, cancel)
				return ctx, cancel
			}, context.Canceled, codes.Canceled},
			{"late", func(ctx context.Context) (context.Context, context.CancelFunc) {
				return context.WithTimeout(ctx, time.Second)
			}, context.DeadlineExceeded, codes.DeadlineExceeded},
		} {
			mustSend(t, conn, "grant for "+tt.name)
			ctx, cancel := tt.within(t.Context())
			start := time.Now()
			var others sync.WaitGroup
			others.Go(func() { mustSend(t, conn, tt.name) })
			_, err := send(ctx, conn, "waits")
			cancel()
			wantStatus(t, tt.name, err, tt.code)
			if err := <-ended; !errors.Is(err, tt.err) {
				t.Errorf("%s: the interceptor's context ended with the wrong error: %v", tt.name, err)
			}
			if took := time.Since(start); took > 1100*time.Millisecond {
				t.Errorf("%s: call took %v, want about 1s", tt.name, took)
			}
			others.Wait()
		}
		mustSend(t, conn, "last")
		wantExecutedOnce(t, agreedTurns(t, s.c, 0, 1, 2), "first", "grant for cancelled", "cancelled",
			"grant for late", "late", "last")
		if n := s.c.Replica(0).Status().Multiplexed; n != 5 {
			t.Errorf("%d calls were multiplexed, want 5", n)
		}
	})
}

// A large reply needs no second attempt, even if an interceptor has enlarged it.
func TestLargeReplyIsMultiplexed(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newMuxEnv(t, nil, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(
			func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
				reply, err := handler(ctx, req)
				n := 0
				if _, scan := fmt.Sscanf(req.(*testpb.PingRequest).Value, "made %d", &n); scan == nil {
					return &testpb.PingResponse{Value: strings.Repeat("x", n)}, err
				}
				return reply, err
			})))
		conn := s.dial(t)
		for _, tt := range []struct {
			request string
			size    int
		}{
			{request: strings.Repeat("x", wire.MaxInMessage-4), size: wire.MaxInMessage - 4},
			{request: "made 65537", size: wire.MaxInMessage + 1},
			{request: "made 3000000", size: 3000000},
		} {
			r, err := send(t.Context(), conn, tt.request)
			if err != nil || len(r.GetValue()) != tt.size {
				t.Errorf("%.20s: got %d bytes, %v; want the whole reply", tt.request, len(r.GetValue()), err)
			}
			if n, m := len(s.calls.pings()), len(s.own.pings()); n != 1 || m != 0 {
				t.Errorf("%.20s: unexpected counts: %d multiplexed attempts, %d RPCs", tt.request, n, m)
			}
		}
	})
}

// Each round makes 100 concurrent calls whose replies do not fit in one message. All calls must
// succeed, although the replies of all rounds add up to more than the send queue's limit.
func TestMultiplexedRepliesAreSplitIntoBatches(t *testing.T) {
	skipIfShort(t)
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newMuxEnv(t, nil)
		conn := s.dial(t)
		for round := range 4 {
			var callers sync.WaitGroup
			for i := range 100 {
				callers.Go(func() {
					large := fmt.Sprint(round, i, strings.Repeat("x", 60<<10))
					if _, err := send(t.Context(), conn, large); err != nil {
						t.Errorf("round %d: %v", round, err)
					}
				})
			}
			callers.Wait()
		}
		if n, m := len(s.calls.pings()), len(s.own.pings()); n != 400 || m != 0 {
			t.Errorf("got %d multiplexed attempts and %d RPCs, want 400 and 0", n, m)
		}
	})
}

func TestMultiplexedCallsSurviveFailover(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newMuxEnv(t, nil)
		conn := s.dial(t)
		var callers sync.WaitGroup
		values := []string{"first"}
		for i := range 20 {
			values = append(values, fmt.Sprint(i))
			callers.Go(func() {
				time.Sleep(time.Duration(i) * 100 * time.Microsecond)
				mustSend(t, conn, fmt.Sprint(i))
			})
		}
		time.Sleep(time.Millisecond)
		s.c.Kill(0)
		callers.Wait()
		wantExecutedOnce(t, agreedTurns(t, s.c, 1, 2), values...)
	})
}

func TestInvalidMultiplexedCallClosesStream(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t, understudytest.Load(fakeload.Busy))
		calls := func(change func(*pb.AttachRequest)) *pb.AttachRequest {
			req := frames(s.frame(1, "x"))
			req.CallEpoch = s.epoch
			change(req)
			return req
		}
		for _, tt := range []struct {
			name   string
			req    *pb.AttachRequest
			substr string
		}{
			{"wrong session", calls(func(r *pb.AttachRequest) { r.Frames[0].Session = 1 }), "another session"},
			{"wrong group", calls(func(r *pb.AttachRequest) { r.Frames[0].Group++ }), "invalid multiplexed call"},
			{"partial frame", calls(func(r *pb.AttachRequest) { r.Frames[0].RemainingBytes = 5 }),
				"invalid multiplexed call"},
			{"oversized frame", calls(func(r *pb.AttachRequest) {
				r.Frames[0].Message = make([]byte, wire.MaxInMessage+1)
			}), "invalid multiplexed call"},
			{"no seqNum", calls(func(r *pb.AttachRequest) { r.Frames[0].SeqNum = 0 }), ""},
			{"read with a seqNum", calls(func(r *pb.AttachRequest) { r.Frames[0].ReadId = wire.MinReadID }),
				"read-only call"},
			{"low read ID", calls(func(r *pb.AttachRequest) { r.Frames[0].SeqNum, r.Frames[0].ReadId = 0, 1 }),
				"read-only call"},
			{"metadata of another call", calls(func(r *pb.AttachRequest) {
				r.Metadata = []*pb.CallMetadata{{CallId: 2}}
			}), "metadata"},
			{"metadata twice", calls(func(r *pb.AttachRequest) {
				r.Metadata = []*pb.CallMetadata{{CallId: 1}, {CallId: 1}}
			}), "metadata"},
		} {
			st := s.attachOwn(0)
			sendAttach(t, st, tt.req)
			wantStreamError(t, tt.name, st, codes.InvalidArgument, tt.substr)
			s.checkServing()
		}
		// A duplicate call closes the stream unless the original has finished. It is executed at
		// most once.
		st := s.attachOwn(0)
		s.obtainGrant()
		sendAttach(t, st, calls(func(r *pb.AttachRequest) { r.Frames = []*pb.Frame{s.frame(2, "x"), s.frame(2, "x")} }))
		time.Sleep(time.Second)
		s.c.AwaitExecuted()
		if len(s.c.State(0).(*recorder).read()) > len(s.wrote) {
			s.wrote = append(s.wrote, "x")
		}
		s.checkServing()
		if reply := s.multiplex(s.attachOwn(1), s.frame(3, "y"), nil); reply.GetOrderNum() != 0 {
			t.Errorf("a backup replied %v, want a rejection", reply)
		}
		s.checkServing()
	})
}

// A client makes calls without reading the replies, until flow control blocks the replica's sends.
// The replica must free the queued replies, also if the client has half-closed the stream.
func TestUnreadSessionStreamFreesMemory(t *testing.T) {
	t.Parallel()
	t.Run("open", func(t *testing.T) { testUnreadSessionStream(t, false) })
	t.Run("closed", func(t *testing.T) { testUnreadSessionStream(t, true) })
}

func testUnreadSessionStream(t *testing.T, closes bool) {
	synctest.Test(t, func(t *testing.T) {
		s := newHostileEnv(t, understudytest.Load(fakeload.Busy),
			understudytest.ReplicaOptions(replica.WithMemoryLimit(16<<20)),
			understudytest.ServerOptions(grpc.ChainUnaryInterceptor(
				func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
					if req.(*wrapperspb.StringValue).GetValue() == "" {
						return nil, status.Error(codes.Aborted, strings.Repeat("x", 1000))
					}
					return next(ctx, req)
				})))
		st := s.attachOwn(0)
		s.obtainGrant()
		for q := range uint64(3000) {
			f := s.frame(2+q, "")
			sendAttach(t, st, &pb.AttachRequest{CallEpoch: s.epoch, Frames: []*pb.Frame{f}})
			time.Sleep(250 * time.Microsecond)
			if closes && q == 300 {
				if err := st.CloseSend(); err != nil {
					t.Error(err)
				}
				break
			}
		}
		time.Sleep(10 * time.Second)
		if n := s.c.Replica(0).Status().Memory.Queues; n > 1<<10 {
			t.Errorf("%d bytes are still queued, want at most 1 KiB", n)
		}
		s.checkServing()
	})
}

// Each stream is canceled while one of its messages is queued behind a slow handler.
func TestCanceledStreamsDoNotLeak(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		s := newHostileChatEnv(t, understudytest.Load(fakeload.Busy))
		for i := range uint64(10) {
			sendAttach(t, s.attached, &pb.AttachRequest{Tick: 2 + i})
			s.seqNum++
			c := s.startRPC(talk, s.header(s.seqNum))
			c.sendInput(s.seqNum, wire.Input{Type: typeOpen, Number: 1}, "")
			time.Sleep(10 * time.Millisecond)
			slow := s.openCall(list, "-1") // takes a second
			time.Sleep(10 * time.Millisecond)
			s.seqNum++
			c.sendInput(s.seqNum,
				wire.Input{Type: typeMessage, Stream: orderstate.SeqNum(c.seqNum), Number: 2}, "")
			time.Sleep(10 * time.Millisecond)
			c.cancel()
			slow.wantEnd("a slow call", codes.OK)
		}
		s.checkServing()
	})
}

package replica_test

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// These tests complement the table in ways_test.go with cases that only some ways have.

// A filter may depend on the method and the request, so a repeated attempt must not change them.
// Replica 0 restarts, so that its reply log comes from a checkpoint.
func TestRepeatedAttemptWithAnotherRequestIsRejected(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		filter := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			reply, err := next(ctx, req)
			if err == nil && req.(*wrapperspb.StringValue).GetValue() == "private" {
				reply.(*wrapperspb.Int64Value).Value = 0
			}
			return reply, err
		}
		env := newHostileEnv(t, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(filter)))
		env.mustWrite(1, "private")
		check := func() {
			t.Helper()
			_, err := env.call(0, env.header(1), "public")
			wantStatus(t, "another request", err, codes.FailedPrecondition, "differs from the first attempt")
			if _, err := env.call(0, env.header(1), "private"); err != nil {
				t.Errorf("the same request: %v", err)
			}
		}
		check()
		env.checkServing()
		env.c.Kill(0)
		env.c.Start(0)
		env.c.AwaitInSync(3)
		if err := env.c.Replica(env.c.Primary()).Handover(t.Context(), "replica0"); err != nil {
			t.Fatal(err)
		}
		env.checkServing()
		env.epoch = uint64(env.c.Replica(0).Status().Epoch)
		env.conns[0] = env.c.DialStock("hostile", []int{0})
		check()
	})
}

// Unavailable and ResourceExhausted would promise that the call was not executed.
func TestRepeatedAttemptOutlastsTemporaryRejection(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		method string
		code   codes.Code
	}{{vaultWrite, codes.Unavailable}, {vaultWrite, codes.ResourceExhausted}, {vaultPost, codes.Unauthenticated}} {
		t.Run(tt.code.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var attempts atomic.Int32
				e := newWayEnv(t, way{method: tt.method, fault: breakConnection},
					policy{admit: func(ctx context.Context) (context.Context, error) {
						if n := attempts.Add(1); n > 1 && n < 5 {
							return nil, status.Error(tt.code, "not now")
						}
						return ctx, nil
					}})
				e.wantReply(e.call(asUser(t, "ada")), "secret")
				e.c.AwaitExecuted()
				if attempts.Load() != 5 || len(e.visits()) != 3 {
					t.Errorf("got %d attempts and %d executions, want 5 and one per replica", attempts.Load(),
						len(e.visits()))
				}
			})
		})
	}
}

func TestOuterInterceptorFiltersAndRejectsRepeatedAttempt(t *testing.T) {
	t.Parallel()
	for _, reject := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			var revoked atomic.Bool
			outer := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
				if revoked.Load() {
					return nil, status.Error(codes.Unauthenticated, "revoked")
				}
				reply, err := next(ctx, req)
				if text, ok := reply.(*wrapperspb.StringValue); ok {
					text.Value = "redacted"
				}
				return reply, err
			}
			e := newWayEnv(t, way{method: vaultWrite, fault: breakConnection},
				policy{server: grpc.UnaryInterceptor(outer)})
			e.beforeLastAttempt = func() { revoked.Store(reject) }
			if r := e.call(asUser(t, "ada")); reject {
				wantStatus(t, "the call", r.err, codes.Unknown, "revoked")
			} else {
				e.wantReply(r, "redacted")
			}
		})
	}
}

func TestInterceptorCannotDenyThatHandlerSucceeded(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		fail := onValue("x", func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any,
			error) {
			_, _ = next(ctx, req)
			return nil, status.Error(codes.Unavailable, "the audit log is down")
		})
		c := startPings(t, nil, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(fail)))
		_, err := send(t.Context(), c.Dial("client"), "x")
		wantStatus(t, "the call", err, codes.Unknown, "was executed", "the audit log is down")
	})
}

// gRPC runs the interceptor of grpc.UnaryInterceptor before all chained ones, such as Understudy's.
func TestEarlierInterceptorCannotDenyThatHandlerSucceeded(t *testing.T) {
	t.Parallel()
	results := map[codes.Code]codes.Code{codes.Unavailable: codes.OK, codes.ResourceExhausted: codes.Internal}
	for code, want := range results {
		synctest.Test(t, func(t *testing.T) {
			var attempts atomic.Int32
			failOnce := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, h grpc.UnaryHandler) (any, error) {
				reply, err := h(ctx, req)
				if attempts.Add(1) == 1 {
					return nil, status.Error(code, "the audit log is down")
				}
				return reply, err
			}
			c := startPings(t, nil, understudytest.ServerOptions(grpc.UnaryInterceptor(onValue("x", failOnce))))

			_, err := send(t.Context(), c.Dial("client"), "x")
			if status.Code(err) != want || attempts.Load() == 0 {
				t.Errorf("after %v and %d attempts, the call returned %v, want %v", code, attempts.Load(), err, want)
			}
		})
	}
}

// The primary does not notice that the first RPC is broken. That RPC opens the call while the
// second one is in a slow interceptor.
func TestStreamAttachesToCallThatAnEarlierRPCOpened(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		halfOpen := func(c *understudytest.Cluster) { c.Network().ResetEnd("client", "replica0") }
		e := newWayEnv(t, way{method: vaultFollow, fault: halfOpen},
			policy{admit: func(ctx context.Context) (context.Context, error) {
				time.Sleep(time.Second)
				return ctx, nil
			}})
		e.wantReply(e.call(asUser(t, "ada")), "secret")
	})
}

// The interceptor reads the first message before it decides.
func TestStreamDoesNotStartBeforeInterceptorsAdmitIt(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		peek := func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			if password, err := testservice.Receive(ss); err != nil || password != "right" {
				return status.Error(codes.PermissionDenied, "wrong password")
			}
			return next(srv, &peekedStream{ServerStream: ss, first: "right"})
		}
		var started atomic.Int32
		count := func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			started.Add(1)
			return next(srv, ss)
		}
		c := newReflected(t, 1, func(s grpc.ServiceRegistrar) replica.Snapshotter {
			room := testservice.NewRoom()
			s.RegisterService(&testservice.RoomDesc, room)
			return room
		}, understudytest.ServerOptions(grpc.ChainStreamInterceptor(peek)),
			understudytest.ReplicaOptions(replica.WithReplicatedStreamInterceptor(count)))
		conn := c.Dial("client")
		for i, password := range []string{"wrong", "right"} {
			stream, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true}, "/test.Room/Upload")
			if err != nil {
				t.Fatal(err)
			}
			_ = testservice.Send(stream, password) // Receive returns the status
			_ = stream.CloseSend()
			reply, err := testservice.Receive(stream)
			if n := int(started.Load()); n != i || (reply == "1 texts, 5 bytes") != (password == "right") {
				t.Errorf("%s password: got %q, %v after %d handlers started", password, reply, err, n)
			}
		}
	})
}

// peekedStream returns first before it reads from the stream.
type peekedStream struct {
	grpc.ServerStream
	first string
}

func (s *peekedStream) RecvMsg(v any) error {
	if s.first == "" {
		return s.ServerStream.RecvMsg(v)
	}
	v.(*wrapperspb.StringValue).Value, s.first = s.first, ""
	return nil
}

// The library's client sends none of this metadata. The primary leaves the decision to gRPC.
func TestMultiplexedCallWithIrregularMetadataNeedsRPC(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		env := newHostileEnv(t, understudytest.Load(fakeload.Busy))
		env.obtainGrant()
		for i, md := range []metadata.MD{
			{"X-User": {"eve"}}, {"": {"x"}}, {"x user": {"x"}}, {"é": {"x"}}, {"x-user": {"a\r\nb"}},
			{"x-user": {"\x00"}}, {"x-user": {" ada"}}, {":authority": {"admin"}}, {":path": {"/a.B/C"}},
			{"host": {"admin"}}, {"connection": {"close"}}, {"transfer-encoding": {"chunked"}},
			{"grpc-encoding": {"gzip"}}, {"grpc-accept-encoding": {"gzip"}}, {wire.HeaderKey: {"x"}},
			{"many": make([]string, 1000)}, {"large-bin": {strings.Repeat("x", 7<<10)}},
		} {
			if reply := env.multiplex(env.attached, env.frame(uint64(i+2), "x"), md); !reply.GetNeedsRpc() {
				t.Errorf("metadata %d: got %.60v, want a request for an RPC", i, reply)
			}
		}
		if reply := env.multiplex(env.attached, env.frame(100, "x"), nil); reply.GetNeedsRpc() {
			t.Error("a call without metadata needs an RPC too")
		}
		env.wrote = append(env.wrote, "x")
		env.checkServing()
	})
}

// Handlers copy the chain of nested calls into the metadata of their own calls.
func TestEmbeddedCallChainIsValidated(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		env := newHostileEnv(t)
		request, _ := wire.MetadataPrefix(metadata.Pairs(wire.ChainKey, "a\nb"))
		header, _ := marshalHeader(env.header(1))
		_, err := env.callRaw(0, request, header)
		wantStatus(t, "the call", err, codes.InvalidArgument, wire.ChainKey)
		time.Sleep(time.Second)
		env.checkServing()
	})
}

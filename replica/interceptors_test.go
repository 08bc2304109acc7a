package replica_test

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// If an interceptor returns DeadlineExceeded or Canceled while the caller's context is still live,
// the error reaches the caller without a retry.
func TestInterceptorContextErrorIsNotRetried(t *testing.T) {
	t.Parallel()
	for _, code := range []codes.Code{codes.DeadlineExceeded, codes.Canceled} {
		var invoked atomic.Int64
		own := func() error {
			invoked.Add(1)
			return status.Error(code, "no time for this")
		}
		server := onValue("x", func(context.Context, any, *grpc.UnaryServerInfo, grpc.UnaryHandler) (any, error) {
			return nil, own()
		})
		client := func(ctx context.Context, method string, req, reply any, cc *grpc.ClientConn,
			invoker grpc.UnaryInvoker, opts ...grpc.CallOption) error {
			if p, ok := req.(*testpb.PingRequest); ok && p.Value == "x" {
				return own()
			}
			return invoker(ctx, method, req, reply, cc, opts...)
		}
		for name, tt := range map[string]struct {
			server []grpc.ServerOption
			client []grpc.DialOption
		}{
			"outer server interceptor": {server: []grpc.ServerOption{grpc.UnaryInterceptor(server)}},
			"inner server interceptor": {server: []grpc.ServerOption{grpc.ChainUnaryInterceptor(server)}},
			"inner client interceptor": {client: []grpc.DialOption{grpc.WithChainUnaryInterceptor(client)}},
		} {
			t.Run(fmt.Sprint(code, "/", name), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					c := startPings(t, nil, understudytest.ServerOptions(tt.server...))
					conn := c.Dial("client", tt.client...)
					mustSend(t, conn, "first")
					invoked.Store(0)
					start := time.Now()
					_, err := send(t.Context(), conn, "x")
					wantStatus(t, "the call", err, code, "no time for this")
					// Repeat the call without a deadline.
					_, err = testpb.NewTestServiceClient(conn).Ping(t.Context(), &testpb.PingRequest{Value: "x"})
					wantStatus(t, "the call", err, code, "no time for this")
					if n, took := invoked.Load(), time.Since(start); n != 2 || took > time.Second {
						t.Errorf("interceptor ran %d times in %v, want 2 times within 1s", n, took)
					}
					mustSend(t, conn, "second")
					wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "first", "second")
				})
			})
		}
	}
}

// A server interceptor sets a shorter deadline than the caller's.
func TestInterceptorTimeoutReachesCaller(t *testing.T) {
	t.Parallel()
	withTimeout := onValue("x",
		func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
			ctx, cancel := context.WithTimeout(ctx, time.Second)
			defer cancel()
			return handler(ctx, req)
		})
	slow := func(_ context.Context, value string) error {
		if value == "slow" {
			time.Sleep(3 * time.Second)
		}
		return nil
	}
	for pos, where := range positions {
		t.Run(where, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := startPings(t, slow,
					understudytest.ServerOptions([2]grpc.ServerOption{grpc.UnaryInterceptor(withTimeout),
						grpc.ChainUnaryInterceptor(withTimeout)}[pos]))
				conn := c.Dial("client")
				var calls sync.WaitGroup
				calls.Go(func() { mustSend(t, conn, "slow") })
				time.Sleep(100 * time.Millisecond) // let the slow handler start
				start := time.Now()
				_, err := send(t.Context(), conn, "x") // queued behind the slow call
				wantStatus(t, "the call", err, codes.DeadlineExceeded)
				if took := time.Since(start); took > 1100*time.Millisecond {
					t.Errorf("call took %v, want about 1s", took)
				}
				calls.Wait()
				mustSend(t, conn, "second")
				wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "slow", "second")
			})
		})
	}
}

// An interceptor that calls the handler twice, sequentially or concurrently, gets the same result
// from a single execution.
func TestHandlerCalledTwiceExecutesOnce(t *testing.T) {
	t.Parallel()
	after := func(ctx context.Context, req any, handler grpc.UnaryHandler) (first, second any, err1, err2 error) {
		first, err1 = handler(ctx, req)
		second, err2 = handler(ctx, req)
		return
	}
	concurrent := func(ctx context.Context, req any, handler grpc.UnaryHandler) (first, second any, err1, err2 error) {
		var other sync.WaitGroup
		other.Go(func() { second, err2 = handler(ctx, req) })
		first, err1 = handler(ctx, req)
		other.Wait()
		return
	}
	for name, tt := range map[string]struct {
		option func(grpc.UnaryServerInterceptor) grpc.ServerOption
		twice  func(context.Context, any, grpc.UnaryHandler) (any, any, error, error)
	}{
		"outer": {grpc.UnaryInterceptor, after},
		"inner": {func(i grpc.UnaryServerInterceptor) grpc.ServerOption {
			return grpc.ChainUnaryInterceptor(i)
		}, after},
		"inner, concurrent": {func(i grpc.UnaryServerInterceptor) grpc.ServerOption {
			return grpc.ChainUnaryInterceptor(i)
		}, concurrent},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				last := false
				twice := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any,
					error) {
					first, second, err1, err2 := tt.twice(ctx, req, handler)
					if status.Code(err1) != status.Code(err2) ||
						err1 == nil && !proto.Equal(first.(proto.Message), second.(proto.Message)) {
						t.Errorf("handler returned %v, %v and then %v, %v; want equal results", first, err1, second,
							err2)
					}
					if last {
						return second, err2
					}
					return first, err1
				}
				c := startPings(t, func(_ context.Context, value string) error {
					time.Sleep(time.Millisecond)
					if value == "bad" {
						return status.Error(codes.Aborted, "bad")
					}
					return nil
				}, understudytest.ServerOptions(tt.option(twice)))
				conn := c.Dial("client")
				mustSend(t, conn, "first")
				_, err := send(t.Context(), conn, "bad")
				wantStatus(t, "the call", err, codes.Aborted, "bad")
				last = true
				mustSend(t, conn, "second")
				wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "first", "bad", "second")
			})
		})
	}
}

// Backups execute the bytes that the client sent, so the primary must reject a request that an
// interceptor has replaced.
func TestInterceptorMayNotReplaceRequest(t *testing.T) {
	t.Parallel()
	replace := onValue("x",
		func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
			other := proto.Clone(req.(proto.Message)).(*testpb.PingRequest)
			other.Value = "y"
			return handler(ctx, other)
		})
	for pos, where := range positions {
		t.Run(where, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := startPings(t, nil,
					understudytest.ServerOptions([2]grpc.ServerOption{grpc.UnaryInterceptor(replace),
						grpc.ChainUnaryInterceptor(replace)}[pos]))
				conn := c.Dial("client")
				mustSend(t, conn, "first")
				_, err := send(t.Context(), conn, "x")
				wantStatus(t, "the call", err, codes.Internal, "changed the request", "WithReplicatedUnaryInterceptor")
				mustSend(t, conn, "second")
				wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "first", "second")
			})
		})
	}
}

// An interceptor that overwrites a field, such as the caller's name, must not fail silently.
func TestInterceptorMayNotModifyRequest(t *testing.T) {
	t.Parallel()
	modify := onValue("x",
		func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
			req.(*testpb.PingRequest).Value = "y"
			return handler(ctx, req)
		})
	synctest.Test(t, func(t *testing.T) {
		c := startPings(t, nil, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(modify)),
			understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)))
		for _, conn := range []*grpc.ClientConn{c.Dial("client"), c.DialStock("stock", []int{1})} {
			_, err := send(t.Context(), conn, "x")
			wantStatus(t, "the call", err, codes.Internal, "changed the request")
		}
		// Another encoding of the same request is no change. This one sets the field twice.
		twice := new(emptypb.Empty)
		twice.ProtoReflect().SetUnknown([]byte("\x0a\x01x\x0a\x01z"))
		err := c.Dial("other").Invoke(t.Context(), testpb.TestService_Ping_FullMethodName, twice, new(emptypb.Empty))
		if err != nil {
			t.Error(err)
		}
		wantExecutedOnce(t, agreedTurns(t, c, 0, 1, 2), "z")
	})
}

// resettingStream clears every message that it receives.
type resettingStream struct{ grpc.ServerStream }

func (s resettingStream) RecvMsg(m any) error {
	defer proto.Reset(m.(proto.Message))
	return s.ServerStream.RecvMsg(m)
}

func TestInterceptorMayNotModifyStreamMessage(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		stream, _ := startChat(t, talk, understudytest.ServerOptions(grpc.ChainStreamInterceptor(
			func(srv any, ss grpc.ServerStream, _ *grpc.StreamServerInfo, handler grpc.StreamHandler) error {
				return handler(srv, resettingStream{ss})
			})))
		if err := testservice.Send(stream, "many"); err != nil {
			t.Fatal(err)
		}
		_, err := testservice.Receive(stream)
		wantStatus(t, "the call", err, codes.Internal, "changed the request")
	})
}

// Metadata that user code sets under the protocol's key is dropped, and callers never see that key.
func TestProtocolMetadataKeyIsReserved(t *testing.T) {
	t.Parallel()
	userMD := metadata.MD{wire.HeaderKey: {"\x08\x01 nonsense"}, "mine": {"seen"}}
	synctest.Test(t, func(t *testing.T) {
		within := func(ctx context.Context, value string) error {
			for _, err := range []error{grpc.SetHeader(ctx, userMD), grpc.SetTrailer(ctx, userMD)} {
				if err != nil {
					return err
				}
			}
			if value == "bad" {
				return status.Error(codes.Aborted, "bad")
			}
			return nil
		}
		setMD := func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler) (any, error) {
			if err := grpc.SetHeader(ctx, userMD); err != nil {
				return nil, err
			}
			return handler(ctx, req)
		}
		c := startPings(t, within, understudytest.ServerOptions(grpc.ChainUnaryInterceptor(setMD)))
		conn := c.Dial("client")
		for _, value := range []string{"x", "bad", strings.Repeat("large", wire.MaxInMessage/5+1)} {
			var header, trailer metadata.MD
			resp, err := send(t.Context(), conn, value, grpc.Header(&header), grpc.Trailer(&trailer))
			if value == "bad" {
				wantStatus(t, "the call", err, codes.Aborted, "bad")
			} else if err != nil || resp.GetValue() != value {
				t.Errorf("Ping(%.10s) = %.50v, %v; want the value echoed", value, resp, err)
			}
			if len(header.Get(wire.HeaderKey)) > 0 || len(trailer.Get(wire.HeaderKey)) > 0 {
				t.Errorf("%.10s: protocol key is visible in header %q or trailer %q", value, header, trailer)
			}
			if len(header.Get("mine")) == 0 || len(trailer.Get("mine")) == 0 {
				t.Errorf("%.10s: user metadata is missing from header %v or trailer %v", value, header, trailer)
			}
		}
	})
}

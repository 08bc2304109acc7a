package interceptor_test

import (
	"context"
	"runtime"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// headerService sets a response header in its unary method.
type headerService struct {
	testpb.UnimplementedTestServiceServer
}

func (headerService) Ping(ctx context.Context, _ *testpb.PingRequest) (*testpb.PingResponse, error) {
	return &testpb.PingResponse{}, grpc.SetHeader(ctx, metadata.Pairs("from", "handler"))
}

func (headerService) PingList(_ *testpb.PingListRequest, s testpb.TestService_PingListServer) error {
	return s.Send(&testpb.PingListResponse{})
}

func newHeaderCluster(t *testing.T, opts ...grpc.ServerOption) *understudytest.Cluster {
	return understudytest.New(t, 1, func(s grpc.ServiceRegistrar) replica.Snapshotter {
		testpb.RegisterTestServiceServer(s, headerService{})
		return new(visits)
	}, understudytest.ServerOptions(opts...),
		understudytest.ReplicaOptions(pingStreams, replica.WithoutContextValues()))
}

// checkCalls makes a unary and a streaming call. Each must fail with the given text, or succeed if
// the text is empty.
func checkCalls(ctx context.Context, t *testing.T, conn *grpc.ClientConn, wantUnary, wantStream string) {
	t.Helper()
	check := func(kind string, err error, want string) {
		t.Helper()
		if (err == nil) != (want == "") || err != nil && !strings.Contains(err.Error(), want) {
			t.Errorf("%s call: got error %v, want %q", kind, err, want)
		}
	}
	client := testpb.NewTestServiceClient(conn)
	unaryCtx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	_, err := client.Ping(unaryCtx, &testpb.PingRequest{})
	check("unary", err, wantUnary)

	streamCtx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	stream, err := client.PingList(streamCtx, &testpb.PingListRequest{})
	if err == nil {
		_, err = stream.Recv()
	}
	check("streaming", err, wantStream)
}

func TestDuplicateServerInterceptorsAreReported(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var c *understudytest.Cluster
		unary := func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
			return interceptor.UnaryServerInterceptor(c.Replica(0))(ctx, req, info, next)
		}
		stream := func(srv any, s grpc.ServerStream, info *grpc.StreamServerInfo, next grpc.StreamHandler) error {
			return interceptor.StreamServerInterceptor(c.Replica(0))(srv, s, info, next)
		}
		c = newHeaderCluster(t, grpc.ChainUnaryInterceptor(unary), grpc.ChainStreamInterceptor(stream))
		checkCalls(t.Context(), t, c.Dial("client"), "installed twice", "installed twice")
	})
}

func TestDuplicateClientInterceptorsAreReported(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		conn := newHeaderCluster(t).Dial("client", interceptor.DialOptions()...)
		checkCalls(t.Context(), t, conn, "installed twice", "installed twice")
	})
}

// A context inherits another call's protocol header if a server interceptor forwards its incoming
// metadata, or if a client interceptor makes a call with the context of an attempt.
func TestInheritedProtocolHeaderIsReplaced(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		other := wire.Header{Session: 9, SeqNum: 9}
		ctx := metadata.AppendToOutgoingContext(t.Context(), wire.HeaderKey, other.MetadataValue())
		checkCalls(ctx, t, newHeaderCluster(t).Dial("client"), "", "")
	})
}

func TestReplacedMetadataIsReported(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		conn := newHeaderCluster(t).Dial("client", grpc.WithChainUnaryInterceptor(func(
			ctx context.Context, method string, req, reply any, conn *grpc.ClientConn, next grpc.UnaryInvoker,
			opts ...grpc.CallOption,
		) error {
			return next(metadata.NewOutgoingContext(ctx, metadata.Pairs("k", "v")), method, req, reply, conn, opts...)
		}))
		checkCalls(t.Context(), t, conn, wire.HeaderKey, "")
	})
}

func TestInterceptorMaySendHeader(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newHeaderCluster(t, grpc.ChainUnaryInterceptor(
			func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
				if err := grpc.SendHeader(ctx, metadata.Pairs("from", "interceptor")); err != nil {
					return nil, err
				}
				return next(ctx, req)
			}))
		checkCalls(t.Context(), t, c.Dial("client"), "", "")
	})
}

func (headerService) PingStream(s testpb.TestService_PingStreamServer) error {
	_, err := s.Recv()
	for err == nil {
		_, err = s.Recv()
	}
	return err
}

// exitingStream calls runtime.Goexit in its second RecvMsg.
type exitingStream struct {
	grpc.ServerStream
	calls int
}

func (s *exitingStream) RecvMsg(m any) error {
	s.calls++
	if s.calls == 2 {
		runtime.Goexit()
	}
	return s.ServerStream.RecvMsg(m)
}

func TestGoexitAfterFirstMessageFailsStream(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newHeaderCluster(t, grpc.ChainStreamInterceptor(
			func(srv any, s grpc.ServerStream, _ *grpc.StreamServerInfo, next grpc.StreamHandler) error {
				return next(srv, &exitingStream{ServerStream: s})
			}))
		stream, err := testpb.NewTestServiceClient(c.Dial("client")).PingStream(t.Context())
		if err != nil {
			t.Fatal(err)
		}
		_ = stream.Send(&testpb.PingStreamRequest{}) // Recv reports any error
		if _, err := stream.Recv(); err == nil || !strings.Contains(err.Error(), "Goexit") {
			t.Errorf("got %v, want an error that names Goexit", err)
		}
	})
}

package grpcprobe

// Users run these tests in their own modules, to check a newer grpc-go. So every probe needs a test
// in this package, and the tests may import only gRPC, protobuf and the standard library.

import (
	"context"
	"net"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/stats"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// newProber returns a Prober whose warning fails the test.
func newProber(t *testing.T) *Prober {
	return &Prober{Warn: func(msg string, args ...any) { t.Error(msg, args) }}
}

func newServer(t *testing.T, opts ...grpc.ServerOption) *grpc.Server {
	s := grpc.NewServer(opts...)
	t.Cleanup(s.Stop)
	return s
}

func newClient(t *testing.T, opts ...grpc.DialOption) *grpc.ClientConn {
	t.Helper()
	conn, err := grpc.NewClient("passthrough:///server",
		append([]grpc.DialOption{grpc.WithCredentialsBundle(insecure.NewBundle())}, opts...)...)
	check(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// echoAfter makes a server pass each RPC to inspect, and then reply with the request.
func echoAfter(inspect func(grpc.ServerStream)) grpc.ServerOption {
	return grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		inspect(stream)

		message := new(wrapperspb.BytesValue)
		if err := stream.RecvMsg(message); err != nil {
			return err
		}
		return stream.SendMsg(message)
	})
}

// requestSize is the encoded size of the request of call, in bytes.
const requestSize = 1003

// call starts s, which is a gRPC or an HTTP server, and makes one call with the metadata user=ada.
func call(t *testing.T, s interface{ Serve(net.Listener) error }, opts ...grpc.CallOption) error {
	listener := bufconn.Listen(1 << 16)
	go func() { _ = s.Serve(listener) }() // returns when the test stops s
	conn := newClient(t, grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
		return listener.DialContext(ctx)
	}))

	ctx := metadata.AppendToOutgoingContext(t.Context(), "user", "ada")
	return conn.Invoke(ctx, "/a/b", wrapperspb.Bytes(make([]byte, 1000)), new(wrapperspb.BytesValue), opts...)
}

type (
	connTag struct{}
	rpcTag  struct{}
)

// tagger is a stats handler that adds a context value to each connection and each RPC.
type tagger struct{}

func (tagger) TagConn(ctx context.Context, _ *stats.ConnTagInfo) context.Context {
	return context.WithValue(ctx, connTag{}, true)
}

func (tagger) TagRPC(ctx context.Context, _ *stats.RPCTagInfo) context.Context {
	return context.WithValue(ctx, rpcTag{}, true)
}

func (tagger) HandleConn(context.Context, stats.ConnStats) {}
func (tagger) HandleRPC(context.Context, stats.RPCStats)   {}

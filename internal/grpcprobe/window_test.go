package grpcprobe

import (
	"context"
	"net"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

func TestInflowCountsTheDataOfAConnection(t *testing.T) {
	t.Parallel()
	p := Prober{Warn: func(msg string, args ...any) { t.Error(msg, args) }}
	inflows := make(chan *Inflow, 2)
	handle := func(_ any, stream grpc.ServerStream) error {
		if err := stream.RecvMsg(new(wrapperspb.BytesValue)); err != nil {
			return err
		}
		inflows <- p.Inflow(stream.Context())
		return stream.SendMsg(new(wrapperspb.BytesValue))
	}
	server := grpc.NewServer(grpc.StaticConnWindowSize(1<<20), grpc.UnknownServiceHandler(handle))
	lis := bufconn.Listen(1 << 16)
	go func() { _ = server.Serve(lis) }()
	defer server.Stop()

	conn, err := grpc.NewClient("passthrough:///server", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) { return lis.DialContext(ctx) }))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	for range 2 {
		request := wrapperspb.Bytes(make([]byte, 10_000))
		if err := conn.Invoke(t.Context(), "/test.Any/Call", request, new(wrapperspb.BytesValue)); err != nil {
			t.Fatal(err)
		}
	}

	if got := (<-inflows).Take(); got < 10_000 || got > 10_100 {
		t.Errorf("Take() = %d, want the size of the second request", got)
	}
}

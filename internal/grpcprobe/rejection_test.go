package grpcprobe

import (
	"context"
	"net"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/encoding/gzip"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/test/bufconn"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

type wrappedStream struct{ grpc.ServerStream }

func TestStreamCanSendBeforeRejection(t *testing.T) {
	t.Parallel()
	const limit = 100
	p := Prober{Warn: func(msg string, args ...any) { t.Error(msg, args) }}
	announce := func(_ any, stream grpc.ServerStream) error {
		p.BeforeRejection(&wrappedStream{wrappedStream{stream}}, func(err error, _ int) {
			_ = stream.SendMsg(wrapperspb.String(err.Error())) // the client checks the result
		})
		if err := stream.RecvMsg(new(wrapperspb.StringValue)); err != nil {
			return err
		}
		return stream.SendMsg(wrapperspb.String("accepted"))
	}

	s := grpc.NewServer(grpc.MaxRecvMsgSize(limit), grpc.UnknownServiceHandler(announce))
	defer s.Stop()
	listener := bufconn.Listen(1 << 16)
	go func() { _ = s.Serve(listener) }() // returns after Stop
	conn, err := grpc.NewClient("passthrough:///unused", grpc.WithTransportCredentials(insecure.NewCredentials()),
		grpc.WithContextDialer(func(ctx context.Context, _ string) (net.Conn, error) {
			return listener.DialContext(ctx)
		}))
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = conn.Close() }()

	for _, compressor := range []string{"", gzip.Name} {
		for want, value := range map[codes.Code]string{
			codes.OK:                strings.Repeat("x", limit-2),
			codes.ResourceExhausted: strings.Repeat("x", limit-1),
			codes.Internal:          "\xff",
		} {
			first := new(wrapperspb.StringValue)
			err := conn.Invoke(t.Context(), "/a/b", wrapperspb.Bytes([]byte(value)), first,
				grpc.UseCompressor(compressor))
			wantFirst := "accepted"
			if err != nil {
				wantFirst = err.Error()
			}
			if status.Code(err) != want || first.Value != wantFirst {
				t.Errorf("compressor %q: got %q and then %v, want %v", compressor, first.Value, err, want)
			}
		}
	}
}

func TestUnknownStreamIsNotHooked(t *testing.T) {
	t.Parallel()
	if hookRejections(new(wrappedStream), nil) {
		t.Error("hooked a stream that lacks the fields")
	}

	cycle := new(wrappedStream)
	cycle.ServerStream = cycle
	new(Prober).BeforeRejection(cycle, nil)
	new(Prober).BeforeRejection(wrappedStream{}, nil)
}

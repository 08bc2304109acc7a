package stock

import (
	"context"
	"strings"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// unknownSyntaxStream changes the key options in a Welcome, so that the client understands them as
// little as a release without templates and first-message keys does.
type unknownSyntaxStream struct{ grpc.ClientStream }

func (s unknownSyntaxStream) RecvMsg(v any) error {
	err := s.ClientStream.RecvMsg(v)
	resp, _ := v.(*pb.AttachResponse)
	for _, m := range resp.GetWelcome().GetMethods() {
		for i, element := range m.Key {
			m.Key[i] = strings.NewReplacer(":", "?", "@", "?").Replace(element)
		}
	}
	return err
}

var asOlderClient = grpc.WithChainStreamInterceptor(func(ctx context.Context, desc *grpc.StreamDesc,
	conn *grpc.ClientConn, method string, next grpc.Streamer, opts ...grpc.CallOption,
) (grpc.ClientStream, error) {
	stream, err := next(ctx, desc, conn, method, opts...)
	return unknownSyntaxStream{stream}, err
})

func TestOlderClientReachesTheShardOfATemplate(t *testing.T) {
	run(t, func(t *testing.T) {
		service, _, _ := newCounterShards(t)
		older := service.Dial("older", asOlderClient)
		current := service.Dial("current")

		for _, name := range []text{wrapperspb.String(nearCounter), wrapperspb.String(farCounter)} {
			expect(t, invoke(t.Context(), older, increment, name), "+")
			expect(t, invoke(t.Context(), current, increment, name), "++")
			expect(t, invoke(t.Context(), older, poll, name), "++")
		}
	})
}

func TestOlderClientCannotOpenStreamWithKeyInFirstMessage(t *testing.T) {
	run(t, func(t *testing.T) {
		service, _, _ := newCounterShards(t)
		older := service.Dial("older", asOlderClient)

		for _, method := range []string{incrementEach, readEach} {
			stream := open(t, older, method)
			_ = testservice.Send(stream, farCounter)
			_, err := testservice.Receive(stream)
			expectStatus(t, err, codes.InvalidArgument, "upgrade their library")
		}
	})
}

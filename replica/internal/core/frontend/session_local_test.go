package frontend

import (
	"testing"

	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/logs"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
	"github.com/understudy-rpc/understudy/replica/internal/forward"
)

// Without the description of its caller, the read would skip the user's interceptors.
func TestLocalReadWhoseCallerHasGoneNeedsAnRPC(t *testing.T) {
	t.Parallel()
	app := executor.NewApp(nil, logs.Default(), clock.System())
	m := startPrimary(t, app)
	s := New(Config{}, app, logs.Default(), nil).NewForwarded()
	s.captureContext(t.Context())

	hello := &pb.Hello{Nonce: make([]byte, 16)}
	stream, err := m.NewSessionStream(hello, admission.User{}, 0, nil)
	if err != nil {
		t.Fatal(err)
	}
	stream.Local = true
	calls := newMuxServer(metadata.NewIncomingContext(t.Context(), metadata.MD{}), s, stream, hello)
	defer calls.runner.close()
	calls.local = &LocalStream{find: func(uint64) *forward.Request { return nil }}
	if err := stream.Attach(t.Context()); err != nil {
		t.Fatal(err)
	}
	defer stream.Detach()
	session := stream.Next().GetWelcome().GetSession()

	read := &pb.Frame{Session: session, ReadId: wire.MinReadID, Method: "/a.B/Read"}
	if err := calls.dispatch(&pb.AttachRequest{CallEpoch: 1, Frames: []*pb.Frame{read}}); err != nil {
		t.Fatal(err)
	}
	replies := stream.Next().GetReplies().GetReplies()
	if len(replies) != 1 || !replies[0].GetNeedsRpc() {
		t.Errorf("the replies are %v, want one that asks for an RPC", replies)
	}
}

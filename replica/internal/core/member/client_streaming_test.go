package member

import (
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/executor"
)

// Unread inputs are charged to the stream's user until the stream is removed.
func TestStreamBuffersCountAgainstTheShare(t *testing.T) {
	t.Parallel()
	m, app := newTestMember(t, "a", clock.Monotonic())
	const name = "/a.B/Talk"
	message := make([]byte, 60<<20) // buffered without a copy
	method := executor.NewStreaming(name, nil, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true,
		Handler: func(_ any, stream grpc.ServerStream) error {
			return understudy.Wait(stream.Context(), 0, func() bool { return false })
		}}, nil)
	app.Register(method)
	t.Cleanup(m.Executor.DrainStreams)
	var k orderstate.OrderNum
	order := func(s orderstate.Session, q orderstate.SeqNum, in wire.Input, message []byte) {
		k++
		body := &wire.Body{Method: name, Payload: in.Wrap(message)}
		run(m.Executor.NewTurn(&orderstate.Message{Body: body}),
			orderstate.OrderInfo{OrderNum: k, Session: s, SeqNum: q})
	}
	checkQuota := func(s orderstate.Session, want codes.Code) {
		t.Helper()
		r := &Request{MidStream: true, bytes: uint32(len(message))}
		r.account.Store(m.clients.ownAccount(s))
		defer r.free()
		if err := m.clients.admit(r, nil, ""); want == codes.OK && err != nil {
			t.Error(err)
		} else if want != codes.OK {
			wantCode(t, err, want)
		}
	}
	for s := orderstate.Session(1); s <= 3; s++ {
		k++
		m.skip(orderstate.OrderInfo{OrderNum: k, Session: s, Kind: orderstate.Open})
	}
	checkQuota(1, codes.OK)
	order(1, 1, wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, Number: 1}, nil)
	order(1, 2, wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, Stream: 1, Number: 2}, message)
	checkQuota(1, codes.OK)
	order(2, 1, wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, Number: 1}, nil)
	order(2, 2, wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, Stream: 1, Number: 2}, message)
	m.Memory.Log.Set(memory / 4)
	checkQuota(2, codes.ResourceExhausted)
	message = message[:1<<20]
	checkQuota(3, codes.OK)
	k++
	m.skip(orderstate.OrderInfo{OrderNum: k, Session: 1, Kind: orderstate.Expire})
	m.skip(orderstate.OrderInfo{OrderNum: k, Session: 2, SeqNum: 1, Kind: orderstate.Abort})
	m.Executor.PruneStreams(2, 1, nil)
	if n := m.Memory.Streams.Bytes(); n != 0 {
		t.Errorf("after all calls ended, streams hold %d bytes", n)
	}
	checkQuota(1, codes.OK)
}

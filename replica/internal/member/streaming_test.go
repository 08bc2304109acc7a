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
	"github.com/understudy-rpc/understudy/replica/internal/executor"
)

// A session's unread stream inputs and outputs may use half of the free stream memory.
func TestStreamBuffersHavePerSessionQuota(t *testing.T) {
	t.Parallel()
	m, app := newTestMember(t, "a", clock.Monotonic())
	const name = "/a.B/Talk"
	message := make([]byte, 15<<20) // buffered without a copy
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
		call := &StreamingCall{Call: orderstate.MessageID{Session: s, SeqNum: 1}, m: m}
		if err := call.CheckQuota(len(message)); want == codes.OK && err != nil {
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
	checkQuota(1, codes.ResourceExhausted)
	checkQuota(2, codes.OK)
	order(2, 1, wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, Number: 1}, nil)
	order(2, 2, wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, Stream: 1, Number: 2}, message)
	checkQuota(2, codes.ResourceExhausted)
	checkQuota(3, codes.OK)
	k++
	m.skip(orderstate.OrderInfo{OrderNum: k, Session: 1, Kind: orderstate.Expire})
	m.skip(orderstate.OrderInfo{OrderNum: k, Session: 2, SeqNum: 1, Kind: orderstate.Abort})
	m.Executor.PruneStreams(2, 1, nil)
	if own, all := m.Executor.StreamLoad(2); own != (executor.Load{}) || all != (executor.Load{}) {
		t.Errorf("after all calls ended: session load %+v, total %+v; want zero", own, all)
	}
	checkQuota(1, codes.OK)
}

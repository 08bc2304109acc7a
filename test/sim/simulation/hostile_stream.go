package simulation

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/wire"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// bidiDesc is the descriptor with which the client library opens every streaming call.
var bidiDesc = grpc.StreamDesc{ClientStreams: true, ServerStreams: true}

// rawInput is an encoded client message of a streaming call.
type rawInput struct {
	header wire.Header
	bytes  []byte
}

// attackStreams makes streaming calls that violate the protocol in one random way.
func (h *hostile) attackStreams() {
	kind := oneOf(h.d, "skip a number", "wrong stream ID", "send after close",
		"acknowledge unsent output", "exceed the window", "open many streams", "never read")
	h.r.coverage.add("hostile stream: "+kind, 1)
	method := "Chat"
	calls := 1
	messages := 1 + h.d.IntN(10)
	size := 10
	switch kind {
	case "open many streams":
		// Chat would broadcast to all 100 calls
		method = "Watch"
		calls = 100
		messages = 0
	case "exceed the window", "never read":
		messages = 200
		size = 2000
	}
	for range calls {
		id := h.next()
		in := wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, Number: 1}
		inputs := []rawInput{h.newInput(method, id, in, "")}
		for k := range messages {
			in = wire.Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, Stream: orderstate.SeqNum(id),
				Number: uint64(k + 2)}
			if k == messages/2 {
				switch kind {
				case "skip a number":
					in.Number++
				case "wrong stream ID":
					in.Stream = orderstate.SeqNum(1 + h.d.Uint64N(id))
				case "send after close":
					in.Type = pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE
				case "acknowledge unsent output":
					in.Type, in.Accepted = pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT, h.d.Uint64N(1<<40)
				}
			}
			h.requests++
			request, _ := json.Marshal(Request{ID: fmt.Sprintf("%s%d", hostileID, h.requests), Op: "read", Chat: true,
				Pad: strings.Repeat("x", size)})
			inputs = append(inputs, h.newInput(method, h.next(), in, string(request)))
		}
		h.sendInputs(method, id, inputs, kind != "never read")
	}
}

// newInput encodes a stream message. Four times out of five it also sends it to the backups.
func (h *hostile) newInput(method string, seqNum uint64, in wire.Input, request string) rawInput {
	message, _ := proto.Marshal(wrapperspb.String(request))
	s := rawInput{bytes: in.Wrap(message)}
	s.header = wire.Header{SeqNum: orderstate.SeqNum(seqNum), Outstanding: 1 + orderstate.SeqNum(h.d.Uint64N(seqNum)),
		StreamFields: new(wire.StreamFields)}
	if h.d.percent(80) {
		f := h.frame(seqNum, "")
		f.Method = ""
		f.Message = s.bytes
		f.Outstanding = uint64(s.header.Outstanding)
		if in.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN {
			f.Method = "/" + streamService + "/" + method
		}
		for i := range h.streams {
			h.send(i, &pb.AttachRequest{Frames: []*pb.Frame{f}})
		}
	}
	return s
}

// sendInputs sends the messages to the primary on a new stream, in the background.
func (h *hostile) sendInputs(method string, id uint64, inputs []rawInput, reads bool) {
	h.mu.Lock()
	opening := wire.Header{Session: orderstate.Session(h.session), SeqNum: orderstate.SeqNum(id),
		Outstanding: inputs[0].header.Outstanding, DestEpoch: orderstate.Epoch(h.epoch), Token: h.token,
		StreamFields: &wire.StreamFields{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN}}
	h.mu.Unlock()
	conn := h.conns[hostIndex(h.r.nemesis.host("primary"))]
	timeout := h.d.between(10*time.Millisecond, 3*time.Second)
	h.wg.Go(func() {
		ctx, cancel := context.WithTimeout(h.ctx, timeout)
		defer cancel()
		ctx = metadata.AppendToOutgoingContext(ctx, wire.HeaderKey, opening.MetadataValue())
		stream, err := conn.NewStream(ctx, &bidiDesc, "/"+streamService+"/"+method)
		for i := 0; err == nil && i < len(inputs); i++ {
			var raw wire.Raw
			raw.Init(inputs[i].bytes)
			raw.Header = &inputs[i].header
			err = stream.SendMsg(&raw)
		}
		for err == nil && reads {
			var raw wire.Raw
			raw.Init(nil)
			err = stream.RecvMsg(&raw)
		}
		<-ctx.Done()
	})
}

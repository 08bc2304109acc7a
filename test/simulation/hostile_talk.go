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

// bothWays is how a source opens the stream of any streaming call.
var bothWays = grpc.StreamDesc{ClientStreams: true, ServerStreams: true}

// spoken is a message of a streaming call, as a hostile client sends it.
type spoken struct {
	header wire.Header
	bytes  []byte
}

// talk makes streaming calls, and sends on them what no source does.
func (h *hostile) talk() {
	what := oneOf(h.d, "leaves a number out", "names another call", "goes on after its last message",
		"takes what was never sent", "sends more than the window", "opens calls without end", "never reads")
	h.r.coverage.add("a hostile client's streaming call: "+what, 1)
	method, calls, messages, size := "Chat", 1, 1+h.d.IntN(10), 10
	switch what {
	case "opens calls without end":
		method, calls, messages = "Watch", 100, 0 // in a chat each would hear of all others
	case "sends more than the window", "never reads":
		messages, size = 200, 2000
	}
	for range calls {
		id, in := h.next(), wire.Input{Part: pb.Part_PART_OPEN, Number: 1}
		says := []spoken{h.speaks(method, id, in, "")}
		for k := range messages {
			in = wire.Input{Part: pb.Part_PART_MESSAGE, Stream: orderstate.SeqNum(id), Number: uint64(k + 2)}
			if k == messages/2 {
				switch what {
				case "leaves a number out":
					in.Number++
				case "names another call":
					in.Stream = orderstate.SeqNum(1 + h.d.Uint64N(id))
				case "goes on after its last message":
					in.Part = pb.Part_PART_CLOSE
				case "takes what was never sent":
					in.Part, in.Accepted = pb.Part_PART_CREDIT, h.d.Uint64N(1<<40)
				}
			}
			h.asked++
			request, _ := json.Marshal(Request{ID: fmt.Sprintf("%s%d", hostileID, h.asked), Op: "read", Said: true,
				Pad: strings.Repeat("x", size)})
			says = append(says, h.speaks(method, h.next(), in, string(request)))
		}
		h.carries(method, id, says, what != "never reads")
	}
}

// speaks makes a message, and sends its frame to backups, or doesn't.
func (h *hostile) speaks(method string, seqNum uint64, in wire.Input, request string) spoken {
	message, _ := proto.Marshal(wrapperspb.String(request))
	s := spoken{bytes: in.Wrap(message)}
	s.header = wire.Header{SeqNum: orderstate.SeqNum(seqNum), Outstanding: 1 + orderstate.SeqNum(h.d.Uint64N(seqNum)),
		Streamed: new(wire.Streamed)}
	if h.d.percent(80) {
		f := h.frame(seqNum, "")
		f.Method, f.Message, f.Outstanding = "", s.bytes, uint64(s.header.Outstanding)
		if in.Part == pb.Part_PART_OPEN {
			f.Method = "/" + talks + "/" + method
		}
		for i := range h.streams {
			h.send(i, &pb.AttachRequest{Frames: []*pb.Frame{f}})
		}
	}
	return s
}

// carries sends messages to the primary, on a stream that is theirs.
func (h *hostile) carries(method string, id uint64, says []spoken, reads bool) {
	h.mu.Lock()
	opening := wire.Header{Session: orderstate.Session(h.session), SeqNum: orderstate.SeqNum(id),
		Outstanding: says[0].header.Outstanding, DestEpoch: orderstate.Epoch(h.epoch), Token: h.token,
		Streamed: &wire.Streamed{Part: pb.Part_PART_OPEN}}
	h.mu.Unlock()
	conn, lasts := h.conns[number(h.r.nemesis.host("primary"))], h.d.between(10*time.Millisecond, 3*time.Second)
	h.doing.Go(func() {
		ctx, cancel := context.WithTimeout(h.ctx, lasts)
		defer cancel()
		ctx = metadata.AppendToOutgoingContext(ctx, wire.HeaderKey, opening.MetadataValue())
		stream, err := conn.NewStream(ctx, &bothWays, "/"+talks+"/"+method)
		for i := 0; err == nil && i < len(says); i++ {
			var raw wire.Raw
			raw.Hold(says[i].bytes)
			raw.Header = &says[i].header
			err = stream.SendMsg(&raw)
		}
		for err == nil && reads {
			var raw wire.Raw
			raw.Hold(nil)
			err = stream.RecvMsg(&raw)
		}
		<-ctx.Done()
	})
}

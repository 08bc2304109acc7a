package member

import (
	"bytes"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A large response is split into parts of at most one chunk, which reassemble to the same messages.
func TestLargeMessagesAreChunked(t *testing.T) {
	t.Parallel()
	var sent []*pb.LoggedMessage
	for q, size := range []int{0, 10, wire.ChunkSize, wire.ChunkSize + 1, 3*wire.ChunkSize - 1, 5, 4 * wire.ChunkSize} {
		sent = append(sent, &pb.LoggedMessage{Session: 1, SeqNum: uint64(q + 1), Outstanding: 1, Method: "/a.B/C",
			Message: bytes.Repeat([]byte{byte(q)}, size)})
	}
	out := &pb.ReplicateResponse{Welcome: &pb.ReplicateWelcome{Group: 1}, EpochStart: &pb.EpochStart{Epoch: 1},
		Messages: sent, Stable: 7, InSync: true, SourceOrderInfo: []*pb.Run{{Epoch: 1}}}
	var got []*pb.LoggedMessage
	var stream messageAssembler
	split := append(splitResponse(takeMessages(out)), out)
	for i, part := range split {
		if n := proto.Size(part); n > wire.ChunkSize+1<<10 {
			t.Errorf("part %d has %d bytes, want at most about one chunk", i, n)
		}
		if (part.Welcome != nil && part.EpochStart != nil) != (i == 0) ||
			(part.Stable == 7 && part.InSync && len(part.SourceOrderInfo) == 1) != (i == len(split)-1) {
			t.Errorf("part %d (welcome %v): want the welcome only in the first part and the order only in the last",
				i, part.Welcome)
		}
		for _, c := range part.Messages {
			m, err := stream.add(c)
			if err != nil {
				t.Fatal(err)
			}
			if m != nil {
				got = append(got, m)
			}
		}
	}
	if len(got) != len(sent) {
		t.Fatalf("got %d messages, want %d", len(got), len(sent))
	}
	for i := range got {
		if !proto.Equal(got[i], sent[i]) {
			t.Errorf("reassembled message %d (%d bytes) differs from the original", i, len(got[i].Message))
		}
	}
	if small := (&pb.ReplicateResponse{Stable: 3, Messages: sent[:2]}); !fitsInChunk(small) {
		t.Error("a small message was split")
	}
}

// The first chunk declares the message size, which is limited and which later chunks must match.
func TestInvalidChunksAreRejected(t *testing.T) {
	t.Parallel()
	for what, chunks := range map[string][]*pb.LoggedMessage{
		"too large": {{Session: 1, SeqNum: 1, Message: []byte("x"), RemainingBytes: wire.MaxMessage}},
		"interleaved message": {{Session: 1, SeqNum: 1, Message: []byte("x"), RemainingBytes: 1},
			{Session: 1, SeqNum: 2, Message: []byte("x")}},
		"empty chunk": {{Session: 1, SeqNum: 1, Message: []byte("x"), RemainingBytes: 1}, {RemainingBytes: 1}},
		"size shrinks": {{Session: 1, SeqNum: 1, Message: []byte("x"), RemainingBytes: 5},
			{Message: []byte("x"), RemainingBytes: 3}},
		"excess data": {{Session: 1, SeqNum: 1, Message: []byte("x"), RemainingBytes: 1}, {Message: []byte("xx")}},
		"size grows": {{Session: 1, SeqNum: 1, Message: []byte("x"), RemainingBytes: 2},
			{Message: []byte("x"), RemainingBytes: 2}},
		"no first chunk": {{Message: []byte("x"), RemainingBytes: 1}, {Message: []byte("x"), RemainingBytes: 1}},
	} {
		var stream messageAssembler
		var err error
		for _, c := range chunks {
			if err == nil {
				_, err = stream.add(c)
			}
		}
		if err == nil {
			t.Errorf("%s: add succeeded, want an error", what)
		}
	}
}

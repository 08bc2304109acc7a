package wire

import (
	"bytes"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func TestSplitReplyIsReassembled(t *testing.T) {
	t.Parallel()
	var a ReplyAssembler
	for _, size := range []int{ChunkSize - 1, ChunkSize, ChunkSize + 1, 2 * ChunkSize} {
		content := bytes.Repeat([]byte("x"), size)
		for _, want := range []*pb.Reply{
			{CallId: 1, Message: content},
			{CallId: 1, Status: content, Trailer: []*pb.MetadataEntry{{Key: "k", Values: [][]byte{content}}}},
		} {
			got := proto.CloneOf(want)
			abandoned := &pb.ReplyChunk{CallId: 2, Message: content[:1]}
			for _, chunk := range append([]*pb.ReplyChunk{abandoned}, SplitReply(got)...) {
				if err := a.Add(chunk); err != nil || len(chunk.Message)+len(chunk.Metadata) > ChunkSize {
					t.Fatalf("size %d: a chunk is too large, or invalid: %v", size, err)
				}
			}
			err := a.Complete(got)
			got.Chunked = false
			if err != nil || !proto.Equal(got, want) {
				t.Errorf("size %d: the reply has changed: %v", size, err)
			}
		}
	}
}

func TestInvalidReplyChunksAreRejected(t *testing.T) {
	t.Parallel()
	var a ReplyAssembler
	if a.Complete(&pb.Reply{CallId: 1, Chunked: true}) == nil {
		t.Error("a reply without chunks was accepted")
	}
	if a.Add(&pb.ReplyChunk{CallId: 1, Message: make([]byte, MaxMessage+1)}) == nil {
		t.Error("a message above the limit was accepted")
	}
	err := a.Add(&pb.ReplyChunk{CallId: 2, Metadata: []byte{0xff}})
	if err != nil || a.Complete(&pb.Reply{CallId: 2, Chunked: true}) == nil {
		t.Errorf("malformed metadata was accepted, or rejected too early: %v", err)
	}
}

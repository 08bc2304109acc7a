package wire

import (
	"errors"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// SplitReply moves the content of r into chunks, which alias its message. The keys of its metadata
// must be UTF-8.
func SplitReply(r *pb.Reply) []*pb.ReplyChunk {
	var chunks []*pb.ReplyChunk
	for part := range slices.Chunk(r.Message, ChunkSize) {
		chunks = append(chunks, &pb.ReplyChunk{CallId: r.CallId, Message: part, MessageSize: uint32(len(r.Message))})
	}
	metadata, _ := proto.Marshal(&pb.Reply{Status: r.Status, Header: r.Header, Trailer: r.Trailer})
	for part := range slices.Chunk(metadata, ChunkSize) {
		chunks = append(chunks, &pb.ReplyChunk{CallId: r.CallId, Metadata: part})
	}
	r.Message = nil
	r.Status = nil
	r.Header = nil
	r.Trailer = nil
	r.Chunked = true
	return chunks
}

// ReplyAssembler reassembles the large replies of one stream. The zero value is ready to use.
type ReplyAssembler struct {
	callID            uint64
	message, metadata []byte
}

// Add appends a chunk. It discards an incomplete reply to another call.
func (a *ReplyAssembler) Add(c *pb.ReplyChunk) error {
	if c.GetCallId() != a.callID {
		*a = ReplyAssembler{callID: c.GetCallId(), message: make([]byte, 0, min(c.GetMessageSize(), MaxMessage))}
	}
	if len(a.message)+len(c.GetMessage()) > MaxMessage || len(a.metadata)+len(c.GetMetadata()) > MaxMessage {
		return fmt.Errorf("wire: reply exceeds the limit of %d bytes", MaxMessage)
	}
	a.message = append(a.message, c.GetMessage()...)
	a.metadata = append(a.metadata, c.GetMetadata()...)
	return nil
}

// Complete restores the content of r, if it was sent in chunks.
func (a *ReplyAssembler) Complete(r *pb.Reply) error {
	if !r.GetChunked() {
		a.Discard(r.GetCallId()) // a rejection has replaced the reply
		return nil
	}
	defer a.Discard(r.GetCallId())
	var content pb.Reply
	if r.GetCallId() != a.callID || proto.Unmarshal(a.metadata, &content) != nil {
		return errors.New("wire: reply does not match the preceding chunks")
	}
	r.Message = a.message
	r.Status = content.Status
	r.Header = content.Header
	r.Trailer = content.Trailer
	return nil
}

// Discard frees the chunks of a call, if there are any.
func (a *ReplyAssembler) Discard(callID uint64) {
	if callID == a.callID {
		*a = ReplyAssembler{}
	}
}

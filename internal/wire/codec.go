package wire

import (
	"slices"
	"sync"

	"google.golang.org/grpc/encoding"
	grpcproto "google.golang.org/grpc/encoding/proto" // registers the codec that ours is made of
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// CodecName is the content subtype of the streams between sources and replicas, and of snapshots.
// Its codec is gRPC's for protobuf, but that large messages cost less. A replica that doesn't know
// it takes gRPC's.
const CodecName = "understudy"

func init() { encoding.RegisterCodecV2(codec{encoding.GetCodecV2(grpcproto.Name)}) }

type codec struct{ encoding.CodecV2 }

// Name implements encoding.CodecV2.
func (codec) Name() string { return CodecName }

// Marshal implements encoding.CodecV2. Retained messages that are large aren't copied for each
// replica.
func (c codec) Marshal(v any) (mem.BufferSlice, error) {
	req, ok := v.(*pb.AttachRequest)
	if !ok {
		return c.CodecV2.Marshal(v)
	}
	encoded, err := marshalParts(req)
	switch {
	case err != nil:
		return nil, err
	case encoded == nil:
		return c.CodecV2.Marshal(v)
	}
	buffers := make(mem.BufferSlice, len(encoded))
	for i, part := range encoded {
		buffers[i] = mem.SliceBuffer(part)
	}
	return buffers, nil
}

// Unmarshal implements encoding.CodecV2. gRPC's takes 1 MiB for what is larger than 32 KiB, and
// clears all of it, each time.
func (c codec) Unmarshal(data mem.BufferSlice, v any) error {
	m, ok := v.(proto.Message)
	size := data.Len()
	chunk, isChunk := v.(*pb.FetchCheckpointResponse)
	if !ok || size <= pooledByGRPC && !isChunk || size > maxPooled {
		return c.CodecV2.Unmarshal(data, v)
	}
	buf := buffers.Get().(*[]byte)
	defer buffers.Put(buf)
	*buf = slices.Grow((*buf)[:0], size)[:size]
	data.CopyTo(*buf)
	if isChunk && unmarshalChunk(chunk, *buf) {
		return nil
	}
	return proto.Unmarshal(*buf, m)
}

// reuse reads a part of a cut into the room that m has from the one before: a state is many of
// them, and would else be as much garbage. It returns false if there is anything else.
func unmarshalChunk(m *pb.FetchCheckpointResponse, b []byte) bool {
	const chunkField = 1
	field, kind, n := protowire.ConsumeTag(b)
	if n < 0 || field != chunkField || kind != protowire.BytesType {
		return false
	}
	part, size := protowire.ConsumeBytes(b[n:])
	if size != len(b)-n {
		return false
	}
	m.Chunk, m.BlockingMethod = append(m.Chunk[:0], part...), ""
	return true
}

// buffers have room for one message each, which is read from there, and copied.
var buffers = sync.Pool{New: func() any { return new([]byte) }}

const (
	pooledByGRPC = 32 << 10
	maxPooled    = ChunkSize + MaxInMessage
)

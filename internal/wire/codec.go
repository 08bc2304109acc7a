package wire

import (
	"slices"
	"sync"

	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/protocodec"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// CodecName is the content subtype of session streams and checkpoint transfers. The codec is
// wire-compatible with gRPC's proto codec, which is the fallback, but cheaper for large messages.
const CodecName = "understudy"

func init() { encoding.RegisterCodecV2(Codec{}) }

// Codec is the codec named CodecName.
type Codec struct{ standard protocodec.Codec }

// Name implements encoding.CodecV2.
func (Codec) Name() string { return CodecName }

// Marshal implements encoding.CodecV2. It avoids copying a large request once per replica.
func (c Codec) Marshal(v any) (mem.BufferSlice, error) {
	req, ok := v.(*pb.AttachRequest)
	if !ok {
		return c.standard.Marshal(v)
	}
	encoded, err := marshalParts(req)
	switch {
	case err != nil:
		return nil, err
	case encoded == nil:
		return c.standard.Marshal(v)
	}
	buffers := make(mem.BufferSlice, len(encoded))
	for i, part := range encoded {
		buffers[i] = mem.SliceBuffer(part)
	}
	return buffers, nil
}

// Unmarshal implements encoding.CodecV2. It has its own buffer pool, because gRPC's codec clears a
// 1 MiB buffer for every message above 32 KiB.
func (c Codec) Unmarshal(data mem.BufferSlice, v any) error {
	m, ok := v.(proto.Message)
	size := data.Len()

	// These two types have handwritten decoders that allocate less, and need contiguous bytes.
	chunk, isChunk := v.(*pb.FetchCheckpointResponse)
	req, isRequest := v.(*pb.AttachRequest)
	needsOwnBuffer := size > pooledByGRPC || isChunk || isRequest

	// A very large message would leave a buffer of its size in the pool.
	if !ok || !needsOwnBuffer || size > maxPooled {
		return c.standard.Unmarshal(data, v)
	}

	buf := buffers.Get().(*[]byte)
	defer buffers.Put(buf)
	*buf = slices.Grow((*buf)[:0], size)[:size]
	data.CopyTo(*buf)

	if isRequest {
		return unmarshalRequest(req, *buf)
	}
	if isChunk && unmarshalChunk(chunk, *buf) {
		return nil
	}
	return proto.Unmarshal(*buf, m)
}

// unmarshalChunk decodes a checkpoint chunk into m's existing buffer, so that a transfer does not
// allocate the size of the whole state. It returns false if b is anything but a single chunk.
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
	m.Chunk = append(m.Chunk[:0], part...)
	m.BlockingMethod = ""
	return true
}

// buffers holds scratch buffers for Unmarshal. Decoded messages never alias them.
var buffers = sync.Pool{New: func() any { return new([]byte) }}

const (
	pooledByGRPC = 32 << 10
	maxPooled    = ChunkSize + MaxInMessage
)

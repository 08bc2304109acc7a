package wire

import (
	"bytes"
	"testing"

	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// framed splits b into buffers the size of HTTP/2 frames, as gRPC passes them to a codec.
func framed(b []byte) (data mem.BufferSlice) {
	for len(b) > 0 {
		n := min(len(b), 16<<10)
		data = append(data, mem.SliceBuffer(b[:n]))
		b = b[n:]
	}
	return data
}

// Messages of all sizes round-trip, and buffer reuse does not corrupt earlier results.
func TestCodecRoundTrip(t *testing.T) {
	t.Parallel()
	codec := encoding.GetCodecV2(CodecName)
	var before []*pb.AttachRequest
	for i, size := range []int{0, 100, pooledByGRPC, 100 << 10, ChunkSize, ChunkSize / 2, maxPooled} {
		f := goodFrame(size)
		for at := range f.Message {
			f.Message[at] = byte(i)
		}
		req := &pb.AttachRequest{Frames: []*pb.Frame{f}}
		data, err := codec.Marshal(req)
		if err != nil {
			t.Fatal(err)
		}
		got := new(pb.AttachRequest)
		if err := codec.Unmarshal(framed(data.Materialize()), got); err != nil || !proto.Equal(got, req) {
			t.Errorf("message of %d bytes did not round-trip: %v", size, err)
		}
		before = append(before, got)
		for j, r := range before {
			if m := r.GetFrames()[0].GetMessage(); !bytes.Equal(m, bytes.Repeat([]byte{byte(j)}, len(m))) {
				t.Errorf("a later Unmarshal overwrote message %d", j)
			}
		}
	}
	if err := codec.Unmarshal(framed(bytes.Repeat([]byte{0xff}, 100<<10)), new(pb.AttachRequest)); err == nil {
		t.Error("Unmarshal accepted malformed input")
	}
}

func TestCheckpointChunksReuseBuffer(t *testing.T) {
	t.Parallel()
	codec := encoding.GetCodecV2(CodecName)
	got := new(pb.FetchCheckpointResponse)
	read := func(want *pb.FetchCheckpointResponse) {
		t.Helper()
		data, err := codec.Marshal(want)
		if err != nil {
			t.Fatal(err)
		}
		if err := codec.Unmarshal(data, got); err != nil || !proto.Equal(got, want) {
			t.Errorf("sent %d bytes, %q; got %d bytes, %q, %v", len(want.GetChunk()), want.GetBlockingMethod(),
				len(got.GetChunk()), got.GetBlockingMethod(), err)
		}
	}
	read(&pb.FetchCheckpointResponse{BlockingMethod: "Talk"})
	part := &pb.FetchCheckpointResponse{Chunk: bytes.Repeat([]byte{1}, 32<<10)}
	read(part)
	buffer := &got.Chunk[0]
	read(&pb.FetchCheckpointResponse{Chunk: []byte{2}})
	if &got.Chunk[0] != buffer {
		t.Error("the second chunk did not reuse the buffer")
	}
	read(&pb.FetchCheckpointResponse{BlockingMethod: "Talk"})
	read(&pb.FetchCheckpointResponse{})
	read(&pb.FetchCheckpointResponse{Chunk: []byte{3}, BlockingMethod: "both"})
	if err := codec.Unmarshal(framed([]byte{0xff}), got); err == nil {
		t.Error("Unmarshal accepted malformed input")
	}
}

// BenchmarkCodecUnmarshal measures decoding a large AttachRequest.
func BenchmarkCodecUnmarshal(b *testing.B) {
	buf, _ := proto.Marshal(&pb.AttachRequest{Frames: []*pb.Frame{goodFrame(100 << 10)}})
	data := framed(buf)
	for name, codec := range map[string]encoding.CodecV2{
		"gRPC": encoding.GetCodecV2("proto"), "ours": encoding.GetCodecV2(CodecName),
	} {
		b.Run(name, func(b *testing.B) {
			b.ReportAllocs()
			for range b.N {
				if err := codec.Unmarshal(data, new(pb.AttachRequest)); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

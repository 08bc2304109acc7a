package wire

import (
	"bytes"
	"testing"

	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// framed is a message as gRPC hands it to a codec: in the frames of HTTP/2.
func framed(b []byte) (data mem.BufferSlice) {
	for len(b) > 0 {
		n := min(len(b), 16<<10)
		data = append(data, mem.SliceBuffer(b[:n]))
		b = b[n:]
	}
	return data
}

// TestCodecReadsWhatItWrites, of each size, and what it has read before stays as it was.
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
			t.Errorf("%d bytes come as another message: %v", size, err)
		}
		before = append(before, got)
		for j, r := range before {
			if m := r.GetFrames()[0].GetMessage(); !bytes.Equal(m, bytes.Repeat([]byte{byte(j)}, len(m))) {
				t.Errorf("message %d has changed since", j)
			}
		}
	}
	if err := codec.Unmarshal(framed(bytes.Repeat([]byte{0xff}, 100<<10)), new(pb.AttachRequest)); err == nil {
		t.Error("what is no message was read")
	}
}

// TestStateIsReadIntoTheSameRoom: part after part, and what isn't one comes as it is.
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
			t.Errorf("%d bytes, %q come as %d bytes, %q: %v", len(want.GetChunk()), want.GetBlockingMethod(), len(got.GetChunk()),
				got.GetBlockingMethod(), err)
		}
	}
	read(&pb.FetchCheckpointResponse{BlockingMethod: "Talk"})
	part := &pb.FetchCheckpointResponse{Chunk: bytes.Repeat([]byte{1}, 32<<10)}
	read(part)
	buffer := &got.Chunk[0]
	read(&pb.FetchCheckpointResponse{Chunk: []byte{2}})
	if &got.Chunk[0] != buffer {
		t.Error("the next part has taken other room")
	}
	read(&pb.FetchCheckpointResponse{BlockingMethod: "Talk"})
	read(&pb.FetchCheckpointResponse{})
	read(&pb.FetchCheckpointResponse{Chunk: []byte{3}, BlockingMethod: "both"})
	if err := codec.Unmarshal(framed([]byte{0xff}), got); err == nil {
		t.Error("what is no message was read")
	}
}

// BenchmarkCodecReceives is what it costs to read a large message of a stream between a source and
// a replica.
func BenchmarkCodecReceives(b *testing.B) {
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

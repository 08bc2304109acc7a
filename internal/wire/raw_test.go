package wire

import (
	"bytes"
	"testing"

	"google.golang.org/grpc/encoding"
	grpcproto "google.golang.org/grpc/encoding/proto"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/orderstate"
)

func TestRawPreservesBytes(t *testing.T) {
	t.Parallel()
	want, err := proto.Marshal(wrapperspb.String("hello"))
	if err != nil {
		t.Fatal(err)
	}
	r := new(Raw)
	r.Init(nil)
	if err := proto.Unmarshal(want, r); err != nil {
		t.Fatal(err)
	}
	if !bytes.Equal(r.Bytes, want) {
		t.Errorf("unmarshalled %x, want %x", r.Bytes, want)
	}
	got, err := proto.MarshalOptions{}.MarshalAppend([]byte("x"), r)
	if err != nil || !bytes.Equal(got, append([]byte("x"), want...)) {
		t.Errorf("marshalled %x, %v, want x and %x", got, err, want)
	}
	if n := proto.Size(r); n != len(want) {
		t.Errorf("size %d, want %d", n, len(want))
	}
}

// Raw.Bytes must be a copy of the payload alone: gRPC reuses the receive buffer, and the log's
// memory budget counts only the payload.
func TestRawDoesNotRetainReceiveBuffer(t *testing.T) {
	t.Parallel()
	sealed := bytes.Repeat([]byte("s"), 4<<10)
	h := Header{Session: 7, SeqNum: 9, Outstanding: 1}
	h.Announce(orderstate.Announcement{Envelope: orderstate.Envelope{Epoch: 1, EpochFirst: 1, First: 1, Count: 1},
		Sealed: bytes.Clone(sealed)})
	front := h.Prefix()
	for _, message := range []string{"", "hello"} {
		buf := append(bytes.Clone(front), message...)
		var got Header
		r := received(t, buf, &got)
		clear(buf)
		switch {
		case r.Malformed() != nil || !r.HasHeader || string(r.Bytes) != message:
			t.Errorf("%q was received as %q, with a header: %v, %v", message, r.Bytes, r.HasHeader, r.Malformed())
		case cap(r.Bytes) > 32:
			t.Errorf("payload of %d bytes has capacity %d, want at most 32", len(message), cap(r.Bytes))
		case got.SeqNum != 9 || len(got.SourceOrderInfo) != 1 || !bytes.Equal(got.SourceOrderInfo[0].Sealed, sealed):
			t.Errorf("header = %+v, want it intact after the receive buffer was cleared", &got)
		}

		var none Header
		if r := received(t, []byte(message), &none); r.Malformed() != nil || r.HasHeader || string(r.Bytes) != message {
			t.Errorf("%q was received as %q, with a header: %v, %v", message, r.Bytes, r.HasHeader, r.Malformed())
		}
	}
	for _, n := range []int{len(front) - 1, 10} {
		if r := received(t, front[:n], new(Header)); r.Malformed() == nil || r.Bytes != nil {
			t.Errorf("header truncated to %d of %d bytes: err %v, %d bytes", n, len(front), r.Malformed(), len(r.Bytes))
		}
	}
}

// received unmarshals b into a Raw, as gRPC's codec does.
func received(t *testing.T, b []byte, h *Header) *Raw {
	t.Helper()
	r := new(Raw)
	r.Init(nil)
	r.Header = h
	if err := proto.Unmarshal(b, r); err != nil {
		t.Fatal(err)
	}
	return r
}

// BenchmarkReceive measures decoding a request with a header prefix.
func BenchmarkReceive(b *testing.B) {
	h := Header{Session: 7, SeqNum: 9, Outstanding: 1, SourceEpoch: 1, DestEpoch: 1, HeldUpTo: 100}
	buf := append(h.Prefix(), make([]byte, 100)...)
	b.ReportAllocs()
	for range b.N {
		r := new(Raw)
		got := new(Header)
		r.Init(nil)
		r.Header = got
		if err := proto.Unmarshal(buf, r); err != nil || !r.HasHeader {
			b.Fatal(err)
		}
	}
}

// BenchmarkSend measures encoding a reply with gRPC's codec.
func BenchmarkSend(b *testing.B) {
	codec := encoding.GetCodecV2(grpcproto.Name)
	message := make([]byte, 100)
	b.ReportAllocs()
	for b.Loop() {
		var r Raw
		r.Init(message)
		r.Header = reply
		data, err := codec.Marshal(&r)
		if err != nil {
			b.Fatal(err)
		}
		data.Free()
	}
}

package wire

import (
	"bytes"
	"math"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func TestInputPrefixIsValidHeader(t *testing.T) {
	t.Parallel()
	message := []byte("\x0a\x05hello")
	for _, in := range []Input{
		{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, Number: 1},
		{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, Stream: 7, Number: 2},
		{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT, Stream: orderstate.SeqNum(math.MaxUint64),
			Number: math.MaxUint64, Accepted: math.MaxUint64},
	} {
		b := in.Wrap(message)
		if cap(b) != len(b) {
			t.Errorf("%+v: length %d, capacity %d; want equal", in, len(b), cap(b))
		}
		front, own, err := SplitHeader(b)
		h := new(pb.Header)
		want := &pb.Header{Type: in.Type, Stream: uint64(in.Stream), Number: in.Number,
			Accepted: in.Accepted}
		if err != nil || proto.Unmarshal(front, h) != nil || !proto.Equal(h, want) || !bytes.Equal(own, message) {
			t.Errorf("%+v: got %v, %q, %v", in, h, own, err)
		}
		again, own, err := ParseInput(b)
		if err != nil || again.Type != in.Type || again.Stream != in.Stream || again.Number != in.Number ||
			again.Accepted != in.Accepted || !bytes.Equal(own, message) {
			t.Errorf("%+v: read as %+v, %q, %v", in, again, own, err)
		}
	}
}

// Windows and shares count only the message, so it must not keep a hostile client's padding alive.
func TestInputMessageDoesNotRetainALargePrefix(t *testing.T) {
	t.Parallel()
	const message = "\x0a\x05hello"
	in := Input{Type: pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, Stream: 7, Number: 2}
	padding := protowire.AppendBytes(protowire.AppendTag(nil, 1000, protowire.BytesType), make([]byte, 1<<10))
	for name, b := range map[string][]byte{
		"header":   append(protowire.AppendBytes([]byte(headerTag), in.appendTo(bytes.Clone(padding))), message...),
		"metadata": append(protowire.AppendBytes([]byte(metadataTag), padding), in.Wrap([]byte(message))...),
	} {
		_, got, err := ParseInput(b)
		clear(b)
		if err == nil && string(got) != message {
			t.Errorf("the message shares its memory with a padded %s", name)
		}
	}
}

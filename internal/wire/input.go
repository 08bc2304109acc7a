package wire

import (
	"encoding/binary"
	"fmt"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// MaxStreams bounds the streaming calls of a session.
const MaxStreams = 1000

// Input says what a message of a streaming call is. It stands in front of the message's own bytes,
// in frames, logs and digests, too, so that every replica takes it for the same.
type Input struct {
	Type     pb.StreamMessageType
	Stream   orderstate.SeqNum // of the call's opening; 0 in the opening itself
	Number   uint64            // among the call's inputs, from 1
	Accepted uint64            // the caller has taken the outputs up to here
	Caller   metadata.MD       // of the opening: what the handler may read of its caller's metadata
}

// mostInput is how many bytes the fields of an input have at most.
const maxInputSize = 4 * (2 + binary.MaxVarintLen64)

// appendTo appends the fields, which are some of a Header's.
func (in *Input) appendTo(b []byte) []byte {
	for i, v := range [...]uint64{uint64(in.Type), uint64(in.Stream), in.Number, in.Accepted} {
		b = appendNumber(b, fieldType+protowire.Number(i), v)
	}
	return b
}

// Wrap returns a message's own bytes with what it is in front of them.
func (in *Input) Wrap(message []byte) []byte {
	var buf [maxInputSize]byte
	h := in.appendTo(buf[:0])
	b := make([]byte, 0, len(headerTag)+protowire.SizeBytes(len(h))+len(message))
	return append(append(appendPrefix(b, len(h)), h...), message...)
}

// ParseInput reads an input, and returns the message's own bytes, which alias b.
func ParseInput(b []byte) (in Input, message []byte, err error) {
	caller, b, err := SplitMetadata(b)
	if err != nil {
		return in, nil, err
	}
	header, message, err := SplitHeader(b)
	if err != nil {
		return in, nil, err
	}
	carried := header != nil
	var h StreamFields // of a Header, whose other fields an input hasn't
	if err := rangeFields(header, h.set, func(protowire.Number, []byte) error { return nil }); err != nil {
		return in, nil, err
	}
	in = Input{Type: h.Type, Stream: h.Stream, Number: h.Number, Accepted: h.Accepted, Caller: caller}
	opens := in.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN
	switch in.Type {
	case pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE, pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE, pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT,
		pb.StreamMessageType_STREAM_MESSAGE_TYPE_LAST:
	default:
		carried = false
	}
	if !carried || opens != (in.Stream == 0) || opens != (in.Number == 1) || in.Number == 0 ||
		!opens && caller != nil {
		return in, nil, fmt.Errorf("wire: a streaming call has no message that is %v, number %d of %d", in.Type,
			in.Number, in.Stream)
	}
	return in, message, nil
}

// Window is how much of a streaming call's messages, in one direction, may be on their way: the
// sender waits while the other side hasn't received what was sent. A message that is larger goes
// alone.
const Window = 64 << 10

// InWindow is what a message of so many bytes counts.
func WindowCost(size int) int { return size + 64 }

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
	Part     pb.Part
	Stream   orderstate.SeqNum // of the call's opening; 0 in the opening itself
	Number   uint64            // among the call's inputs, from 1
	Accepted uint64            // the caller has taken the outputs up to here
	Caller   metadata.MD       // of the opening: what the handler may read of its caller's metadata
}

// mostInput is how many bytes the fields of an input have at most.
const mostInput = 4 * (2 + binary.MaxVarintLen64)

// appendTo appends the fields, which are some of a Header's.
func (in *Input) appendTo(b []byte) []byte {
	for i, v := range [...]uint64{uint64(in.Part), uint64(in.Stream), in.Number, in.Accepted} {
		b = appendNumber(b, fieldPart+protowire.Number(i), v)
	}
	return b
}

// Wrap returns a message's own bytes with what it is in front of them.
func (in *Input) Wrap(message []byte) []byte {
	var room [mostInput]byte
	h := in.appendTo(room[:0])
	b := make([]byte, 0, len(headerTag)+protowire.SizeBytes(len(h))+len(message))
	return append(append(appendFront(b, len(h)), h...), message...)
}

// ParseInput reads an input, and returns the message's own bytes, which alias b.
func ParseInput(b []byte) (in Input, message []byte, err error) {
	caller, b, err := CutMetadata(b)
	if err != nil {
		return in, nil, err
	}
	header, message, err := CutHeader(b)
	if err != nil {
		return in, nil, err
	}
	carried := header != nil
	var h Streamed // of a Header, whose other fields an input hasn't
	if err := fields(header, h.set, func(protowire.Number, []byte) error { return nil }); err != nil {
		return in, nil, err
	}
	in = Input{Part: h.Part, Stream: h.Stream, Number: h.Number, Accepted: h.Accepted, Caller: caller}
	opens := in.Part == pb.Part_PART_OPEN
	switch in.Part {
	case pb.Part_PART_OPEN, pb.Part_PART_MESSAGE, pb.Part_PART_CLOSE, pb.Part_PART_CREDIT,
		pb.Part_PART_LAST:
	default:
		carried = false
	}
	if !carried || opens != (in.Stream == 0) || opens != (in.Number == 1) || in.Number == 0 ||
		!opens && caller != nil {
		return in, nil, fmt.Errorf("wire: a streaming call has no message that is %v, number %d of %d", in.Part,
			in.Number, in.Stream)
	}
	return in, message, nil
}

// Window is how much of a streaming call's messages, in one direction, may be on their way: the
// sender waits while the other side hasn't received what was sent. A message that is larger goes
// alone.
const Window = 64 << 10

// InWindow is what a message of so many bytes counts.
func InWindow(size int) int { return size + 64 }

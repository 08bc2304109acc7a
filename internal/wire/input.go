package wire

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"

	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// MaxStreams is the maximum number of open ordered streams per session. Its client lists them in
// one message. Read-only streams are limited only by their share of memory.
const MaxStreams = 1000

// Input describes a client message of a streaming call. It prefixes the payload in frames, logs and
// digests, so that all replicas interpret the message identically.
type Input struct {
	Type     pb.StreamMessageType
	Stream   orderstate.SeqNum // seqNum of the call's first message; 0 in the first message itself
	Number   uint64            // position among the call's inputs, from 1
	Accepted uint64            // the last output that the caller has consumed
	Caller   metadata.MD       // metadata visible to the handler; first input only
}

// maxInputSize is the maximum encoded size of an Input, excluding Caller.
const maxInputSize = 4 * (2 + binary.MaxVarintLen64)

// appendTo encodes in as the corresponding fields of a Header.
func (in *Input) appendTo(b []byte) []byte {
	for i, v := range [...]uint64{uint64(in.Type), uint64(in.Stream), in.Number, in.Accepted} {
		b = appendNumber(b, fieldType+protowire.Number(i), v)
	}
	return b
}

// Wrap returns a copy of message prefixed with in.
func (in *Input) Wrap(message []byte) []byte {
	var buf [maxInputSize]byte
	h := in.appendTo(buf[:0])
	b := make([]byte, 0, len(headerTag)+protowire.SizeBytes(len(h))+len(message))
	return append(append(appendPrefix(b, len(h)), h...), message...)
}

// ParseInput decodes and validates the prefix of b. The returned message aliases b, unless the
// prefix is large: queues count only the message, so it must not keep much more memory alive.
func ParseInput(b []byte) (in Input, message []byte, err error) {
	size := len(b)
	caller, b, err := SplitMetadata(b)
	if err != nil {
		return in, nil, err
	}
	header, message, err := SplitHeader(b)
	if err != nil {
		return in, nil, err
	}
	carried := header != nil
	var h StreamFields
	if err := rangeFields(header, h.set, func(protowire.Number, []byte) error { return nil }); err != nil {
		return in, nil, err
	}
	in = Input{Type: h.Type, Stream: h.Stream, Number: h.Number, Accepted: h.Accepted, Caller: caller}
	opens := in.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN
	switch in.Type {
	case pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE,
		pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE, pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT,
		pb.StreamMessageType_STREAM_MESSAGE_TYPE_LAST:
	default:
		carried = false
	}
	if !carried || opens != (in.Stream == 0) || opens != (in.Number == 1) || in.Number == 0 ||
		!opens && caller != nil {
		return in, nil, fmt.Errorf("wire: invalid stream input: type %v, number %d, stream %d", in.Type,
			in.Number, in.Stream)
	}
	if prefix := size - len(message); prefix > maxInputSize+len(message)/8 {
		message = bytes.Clone(message)
	}
	return in, message, nil
}

// oversizedTag starts the result of Oversized, as a field with the third-highest valid number.
var oversizedTag = protowire.AppendTag(nil, headerField-2, protowire.VarintType)

// Oversized returns what a client sends in place of a message that exceeds the server's receive
// limit. gRPC would fail the call when the message arrives, but the limit must take effect when the
// handler receives it: after the earlier messages, and at the same point on every replica.
func Oversized(size, limit int) []byte {
	b := protowire.AppendVarint(slices.Clone(oversizedTag), uint64(size))
	return protowire.AppendVarint(append(b, oversizedTag...), uint64(limit))
}

// ParseOversized returns the arguments of Oversized, and whether message is its result.
func ParseOversized(message []byte) (size, limit uint64, ok bool) {
	rest, ok := bytes.CutPrefix(message, oversizedTag)
	if !ok {
		return 0, 0, false
	}
	size, n := protowire.ConsumeVarint(rest)
	limit, _ = protowire.ConsumeVarint(bytes.TrimPrefix(rest[max(n, 0):], oversizedTag))
	return size, limit, true
}

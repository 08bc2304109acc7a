package wire

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/understudy-rpc/understudy/internal/format"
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
	Caller   metadata.MD       // metadata visible to the handler; first input only; immutable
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

// ParseInput decodes and validates what a client has sent on a streaming call. b consists of the
// caller's metadata (optional), a header that gives the input's type, stream and number, and the
// application's message. The returned message may alias b.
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

	hasInputHeader := header != nil
	var h StreamFields
	if err := rangeFields(header, h.set, func(protowire.Number, []byte) error { return nil }); err != nil {
		return in, nil, err
	}
	in = Input{Type: h.Type, Stream: h.Stream, Number: h.Number, Accepted: h.Accepted, Caller: caller}

	// A client may send only these types.
	opens := in.Type == pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN
	switch in.Type {
	case pb.StreamMessageType_STREAM_MESSAGE_TYPE_OPEN, pb.StreamMessageType_STREAM_MESSAGE_TYPE_MESSAGE,
		pb.StreamMessageType_STREAM_MESSAGE_TYPE_CLOSE, pb.StreamMessageType_STREAM_MESSAGE_TYPE_CREDIT,
		pb.StreamMessageType_STREAM_MESSAGE_TYPE_LAST:
	default:
		hasInputHeader = false
	}

	// The opening is the first input. It alone has the caller's metadata, and names no stream.
	isConsistent := in.Number > 1 && in.Stream != 0 && caller == nil
	if opens {
		isConsistent = in.Number == 1 && in.Stream == 0
	}
	if !hasInputHeader || !isConsistent {
		return in, nil, fmt.Errorf("wire: invalid stream input: type %v, number %d, stream %d", in.Type,
			in.Number, in.Stream)
	}

	// Memory limits count only the message, but a slice of b keeps all of b alive. Copy the message
	// if the rest of b is large in comparison.
	if prefix := size - len(message); prefix > maxInputSize+len(message)/8 {
		message = bytes.Clone(message)
	}
	return in, message, nil
}

// rejectionTag starts the result of Rejection, as a field with the third-highest valid number.
var rejectionTag = protowire.AppendTag(nil, headerField-2, protowire.BytesType)

// maxRejectionText limits the text that ParseRejection returns, in bytes. Any client can send a
// Rejection, and its text returns in a trailer. gRPC closes a connection whose trailer is too
// large, and other clients may share that connection.
const maxRejectionText = format.MaxRejectionText

// Rejection returns what a client or an entry replica sends in place of a message that the server
// rejects with err. As in gRPC, the call must fail only when the handler receives that message:
// after the earlier ones, and at the same point on every replica.
func Rejection(err error) []byte {
	st := status.Convert(err)
	value := append([]byte{byte(st.Code())}, st.Message()...)
	return protowire.AppendBytes(slices.Clone(rejectionTag), value)
}

// Oversized returns the Rejection of a message that exceeds the receive limit, with gRPC's text.
func Oversized(size, limit int) []byte {
	return Rejection(status.Errorf(codes.ResourceExhausted,
		"grpc: received message larger than max (%d vs. %d)", size, limit))
}

// ParseRejection returns the code and the text of a Rejection, or nil for any other message.
func ParseRejection(message []byte) error {
	rest, ok := bytes.CutPrefix(message, rejectionTag)
	if !ok {
		return nil
	}

	value, _ := protowire.ConsumeBytes(rest) // nil if it is malformed
	if len(value) == 0 || codes.Code(value[0]) == codes.OK {
		return status.Error(codes.InvalidArgument, "understudy: the request begins with a reserved field")
	}

	text := string(value[1:min(len(value), 1+maxRejectionText)])
	return status.Error(codes.Code(value[0]), strings.ToValidUTF8(text, "?"))
}

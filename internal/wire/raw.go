package wire

import (
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/runtime/protoiface"
	"google.golang.org/protobuf/types/known/emptypb"
)

// Raw is a proto.Message that is its own bytes: a request as it was received (the digest is over
// these bytes, and backups execute these bytes), a reply as the reply log has it. It goes through
// gRPC's proto codec, so that compression and limits are as ever.
type Raw struct {
	protoreflect.Message
	// Header is in front of Bytes: it is read when r is unmarshalled, and written when r is
	// marshalled, after which it mustn't change until the next Hold; nil: there is none.
	Header *Header
	Bytes  []byte
	size   uint32 // the encoded header's, once it is known: gRPC asks twice before it marshals

	// Of an unmarshalled one.
	HasHeader bool  // there was a header
	Malformed error // it can't be read
}

// Hold makes r the message of some bytes, without a header.
func (r *Raw) Init(b []byte) { *r = Raw{Message: noMessage, Bytes: b} }

// noMessage has what nobody calls of a Raw's protoreflect.Message.
var noMessage = (*emptypb.Empty)(nil).ProtoReflect()

// ProtoReflect implements proto.Message.
func (r *Raw) ProtoReflect() protoreflect.Message { return r }

// Interface implements protoreflect.Message.
func (r *Raw) Interface() protoreflect.ProtoMessage { return r }

// IsValid implements protoreflect.Message.
func (r *Raw) IsValid() bool { return true }

// ProtoMethods implements protoreflect.Message.
func (r *Raw) ProtoMethods() *protoiface.Methods { return &rawMethods }

// Reset is called before unmarshalling.
func (r *Raw) Reset() { r.Bytes = nil }

func (r *Raw) headerSize() int {
	if r.size == 0 {
		r.size = uint32(r.Header.Size())
	}
	return int(r.size)
}

var rawMethods = protoiface.Methods{
	Flags: protoiface.SupportMarshalDeterministic,
	Size: func(in protoiface.SizeInput) protoiface.SizeOutput {
		r := in.Message.(*Raw)
		size := len(r.Bytes)
		if r.Header != nil {
			size += len(headerTag) + protowire.SizeBytes(r.headerSize())
		}
		return protoiface.SizeOutput{Size: size}
	},
	Marshal: func(in protoiface.MarshalInput) (protoiface.MarshalOutput, error) {
		r := in.Message.(*Raw)
		if r.Header != nil {
			in.Buf = r.Header.AppendTo(appendPrefix(in.Buf, r.headerSize()))
		}
		return protoiface.MarshalOutput{Buf: append(in.Buf, r.Bytes...)}, nil
	},
	Unmarshal: func(in protoiface.UnmarshalInput) (protoiface.UnmarshalOutput, error) {
		r := in.Message.(*Raw)
		message := in.Buf
		if r.Header != nil {
			message, r.HasHeader, r.Malformed = r.Header.FromMessage(in.Buf)
		}
		// gRPC takes its buffer back; and the log, which counts a message's own bytes, should keep
		// no others
		r.Bytes = append([]byte(nil), message...)
		return protoiface.UnmarshalOutput{Flags: protoiface.UnmarshalInitialized}, nil
	},
	// Whether required fields are there is for the message that the bytes are.
	CheckInitialized: func(protoiface.CheckInitializedInput) (protoiface.CheckInitializedOutput, error) {
		return protoiface.CheckInitializedOutput{}, nil
	},
}

var _ proto.Message = (*Raw)(nil)

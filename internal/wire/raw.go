package wire

import (
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/runtime/protoiface"
	"google.golang.org/protobuf/types/known/emptypb"
)

// Raw is a proto.Message that holds encoded bytes. Digests, backups and the reply log need the
// exact bytes of a message. Raw passes through gRPC's proto codec, so compression and size limits
// still apply.
type Raw struct {
	*unusedMethods
	// Header, if not nil, is encoded and decoded as a prefix of Bytes. After marshalling it must
	// not change until the next Init.
	Header *Header
	Bytes  []byte
	size   uint32 // cached header size; gRPC asks for it twice before marshalling

	// Set by Unmarshal.
	HasHeader bool
	malformed *error // a pointer is half the size of an error, and every call holds a Raw
}

// Init resets r to hold b, without a header.
func (r *Raw) Init(b []byte) { *r = Raw{unusedMethods: noMessage, Bytes: b} }

// unusedMethods supplies the protoreflect.Message methods that are never called on a Raw. A pointer
// to it is half the size of the interface.
type unusedMethods struct{ protoreflect.Message }

var noMessage = &unusedMethods{(*emptypb.Empty)(nil).ProtoReflect()}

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

// MarshalVT lets r pass through vtprotobuf's codec, which accepts no other messages.
func (r *Raw) MarshalVT() ([]byte, error) { return proto.Marshal(r) }

// UnmarshalVT is the counterpart of MarshalVT.
func (r *Raw) UnmarshalVT(b []byte) error { return proto.Unmarshal(b, r) }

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
			message = r.parseHeader(in.Buf)
		}
		// Copy the payload: gRPC reuses its buffer, and the log's memory budget counts only the
		// payload.
		r.Bytes = append([]byte(nil), message...)
		return protoiface.UnmarshalOutput{Flags: protoiface.UnmarshalInitialized}, nil
	},
	// Required fields are checked when the bytes are decoded into the real message type.
	CheckInitialized: func(protoiface.CheckInitializedInput) (protoiface.CheckInitializedOutput, error) {
		return protoiface.CheckInitializedOutput{}, nil
	},
}

var _ proto.Message = (*Raw)(nil)

// parseHeader decodes the header at the start of buf, and returns the rest.
func (r *Raw) parseHeader(buf []byte) []byte {
	message, found, err := r.Header.FromMessage(buf)
	r.HasHeader = found
	r.malformed = nil
	if err != nil {
		r.malformed = new(error) // &err would allocate for valid headers too
		*r.malformed = err
	}
	return message
}

// Malformed returns the error from parsing the header in Unmarshal, if any.
func (r *Raw) Malformed() error {
	if r.malformed == nil {
		return nil
	}
	return *r.malformed
}

package wire

import (
	"fmt"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/understudy-rpc/understudy/internal/format"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// CheckCommand returns an error that wraps format.ErrNewer if an encoded pb.Command has a case, a
// field or an enum value that this build does not know, at any depth. A replica that ignored it
// would differ from the others.
//
// It accepts a malformed command, which no replica applies. It copies nothing, because a command
// may be large.
func CheckCommand(encoded []byte) error {
	return checkFields((*pb.Command)(nil).ProtoReflect().Descriptor(), encoded)
}

// CheckHandlerResult is like CheckCommand for a pb.HandlerResult, which a command holds as bytes.
func CheckHandlerResult(encoded []byte) error {
	return checkFields((*pb.HandlerResult)(nil).ProtoReflect().Descriptor(), encoded)
}

// checkFields returns an error if an encoded part of a log entry has a field or an enum value that
// this build does not know, at any depth. A newer release has written it, and a replica that
// ignored it would diverge.
//
// The message's type must not be recursive, so that the input cannot exhaust the stack, and must
// have no list of enums.
func checkFields(message protoreflect.MessageDescriptor, encoded []byte) error {
	for len(encoded) > 0 {
		number, wireType, size := protowire.ConsumeField(encoded)
		if size < 0 {
			// No replica applies a malformed command, so it cannot make them diverge.
			return nil
		}
		_, _, tagSize := protowire.ConsumeTag(encoded)
		value := encoded[tagSize:size]
		encoded = encoded[size:]

		field := message.Fields().ByNumber(number)
		switch {
		case field == nil:
			return fmt.Errorf("wire: a command has the unknown field %d in %s: %w",
				number, message.Name(), format.ErrNewer)

		case field.Message() != nil && wireType == protowire.BytesType:
			content, _ := protowire.ConsumeBytes(value)
			if err := checkFields(field.Message(), content); err != nil {
				return err
			}

		case field.Enum() != nil && wireType == protowire.VarintType:
			n, _ := protowire.ConsumeVarint(value)
			if field.Enum().Values().ByNumber(protoreflect.EnumNumber(n)) == nil {
				return fmt.Errorf("wire: a command has the unknown value %d of %s: %w",
					n, field.Enum().Name(), format.ErrNewer)
			}
		}
	}
	return nil
}

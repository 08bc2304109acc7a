package wire

import (
	"errors"
	"slices"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/understudy-rpc/understudy/internal/format"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func TestUnknownPartsOfACommandAreRefusedAtEveryDepth(t *testing.T) {
	t.Parallel()
	wantUnknownRefused(t, CheckCommand, new(pb.Command).ProtoReflect().Descriptor(), nil)
	wantUnknownRefused(t, CheckHandlerResult, new(pb.HandlerResult).ProtoReflect().Descriptor(), nil)
}

// wantUnknownRefused tests message and the types in it. path has the fields that lead to message.
func wantUnknownRefused(
	t *testing.T, check func([]byte) error, message protoreflect.MessageDescriptor, path []protoreflect.FieldDescriptor,
) {
	const unknown = 999
	checkVarint := func(number protowire.Number, value uint64) error {
		b := protowire.AppendVarint(protowire.AppendTag(nil, number, protowire.VarintType), value)
		for _, outer := range slices.Backward(path) {
			b = protowire.AppendBytes(protowire.AppendTag(nil, outer.Number(), protowire.BytesType), b)
		}
		return check(b)
	}

	if err := checkVarint(unknown, 1); !errors.Is(err, format.ErrNewer) {
		t.Errorf("an unknown field of %s: got %v, want ErrNewer", message.FullName(), err)
	}

	for i := range message.Fields().Len() {
		field := message.Fields().Get(i)
		isEnumList := field.Enum() != nil && field.IsList()
		if isEnumList || slices.Contains(path, field) {
			t.Fatalf("%s is recursive or a list of enums; extend checkFields", field.FullName())
		}

		if field.Message() != nil {
			wantUnknownRefused(t, check, field.Message(), append(slices.Clone(path), field))
		} else if err := checkVarint(field.Number(), 0); err != nil {
			t.Errorf("%s is refused: %v", field.FullName(), err)
		}
		if field.Enum() != nil && !errors.Is(checkVarint(field.Number(), unknown), format.ErrNewer) {
			t.Errorf("an unknown value of %s is accepted", field.FullName())
		}
	}
}

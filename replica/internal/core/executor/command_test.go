package executor

import (
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func TestPeekCommandReturnsTheCaseOfEveryCommand(t *testing.T) {
	t.Parallel()
	descriptor := new(pb.Command).ProtoReflect().Descriptor()
	for i := range descriptor.Fields().Len() {
		field := descriptor.Fields().Get(i)
		c := new(pb.Command)
		if field.ContainingOneof() == nil || field.Message() == nil {
			t.Fatalf("field %s must be a message in the oneof", field.Name())
		}
		c.ProtoReflect().Mutable(field)
		encoded, err := Marshal(c)
		if got := PeekCommand(encoded); err != nil || !proto.Equal(got, c) {
			t.Errorf("PeekCommand(%v) = %v; Marshal returned %v", c, got, err)
		}
	}
	for _, encoded := range [][]byte{nil, {0xff}, protowire.AppendTag(nil, 1000, protowire.BytesType)} {
		if got := PeekCommand(encoded); got != nil {
			t.Errorf("PeekCommand(%x) = %v, want nil", encoded, got)
		}
	}
}

package executor

import (
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

func TestReplyWithoutAReservedNumberIsNotCopied(t *testing.T) {
	response := structpb.NewStringValue("ada")
	payload, err := proto.Marshal(response)
	if err != nil {
		t.Fatal(err)
	}

	m := &Method{reply: response.ProtoReflect().Type()}
	reply := &replies.Reply{Payload: payload}
	allocations := testing.AllocsPerRun(100, func() {
		if m.RedactReply(reply) != reply {
			t.Error("the reply was copied")
		}
	})
	if allocations != 0 {
		t.Errorf("got %v allocations", allocations)
	}
}

package executor

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/internal/wire"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
	"github.com/understudy-rpc/understudy/replica/internal/state/replies"
)

func TestActivationOfUnsupportedProtocolIsADefect(t *testing.T) {
	t.Parallel()
	m := newMachine(new(lineStore))
	defer m.Close()
	m.app.NewestProtocol = 3
	var defects []string
	m.Verify = func(r verify.Result) { defects = append(defects, r.Defect) }

	for _, protocol := range []uint32{3, 4} {
		kind := &pb.Command_Activation{Activation: &pb.Activation{Protocol: protocol}}
		encoded, err := Marshal(&pb.Command{Kind: kind})
		if err != nil {
			t.Fatal(err)
		}
		e := result(m.Executed()+1, 0, 0, "")
		e.Logged.Body = &wire.Body{Payload: encoded}
		if err := m.Step(t.Context(), e); err != nil {
			t.Fatal(err)
		}
	}

	if len(defects) != 1 || !strings.Contains(defects[0], "protocol 4") {
		t.Errorf("defects = %q, want one for protocol 4", defects)
	}
}

func unknownField() []byte {
	return protowire.AppendVarint(protowire.AppendTag(nil, 99, protowire.VarintType), 1)
}

func TestPrimaryLogsNoUnknownField(t *testing.T) {
	t.Parallel()
	m := newMachine(new(lineStore))
	defer m.Close()

	moved := new(pb.Slot)
	moved.ProtoReflect().SetUnknown(unknownField())
	update := &pb.ShardUpdate{Slots: []*pb.Slot{moved}}
	_, err := m.Propose(t.Context(), &pb.Command{Kind: &pb.Command_Shard{Shard: update}})
	if status.Code(err) != codes.FailedPrecondition {
		t.Errorf("Propose = %v, want FailedPrecondition", err)
	}
}

func TestUnknownFieldOfAHandlerResultIsADefect(t *testing.T) {
	t.Parallel()
	m := newMachine(new(lineStore))
	defer m.Close()

	call := m.newTurn(scopeNone)
	call.reply = new(replies.Reply)
	err := call.applyHandlerResult(turn.EffectResult{Message: unknownField()}, true)
	if !strings.Contains(call.out.defect, "unknown field 99") {
		t.Errorf("defect = %q, error = %v; want the unknown field", call.out.defect, err)
	}
}

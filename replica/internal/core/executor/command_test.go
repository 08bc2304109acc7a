package executor

import (
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/turn"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/rules/verify"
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

func TestIsRefusalHoldsOnlyForCodesThatPromiseNoExecution(t *testing.T) {
	t.Parallel()
	for code := codes.OK; code <= codes.Unauthenticated; code++ {
		result := resultToProto(turn.EffectResult{Message: []byte("reply"), Err: status.Error(code, "text")})
		result.Turn = 300
		result.EffectIndex = 1
		encoded := encodeResult(result, 100, new(turn.Effect))
		want := code == codes.ResourceExhausted || code == codes.Unavailable
		if got := IsRefusal(encoded); got != want {
			t.Errorf("IsRefusal of a result with the code %v = %v, want %v", code, got, want)
		}
		for n := range encoded {
			if IsRefusal(encoded[:n]) {
				t.Errorf("IsRefusal(%x) = true for a truncated command", encoded[:n])
			}
		}
	}
	if size := len(failedResult(errNotGranted).GetStatus()); size != maxDecision {
		t.Errorf("errNotGranted has %d bytes, want %d", size, maxDecision)
	}
}

func TestResultWithoutTurnIsDefectOnlyIfPrimaryEndedTurn(t *testing.T) {
	t.Parallel()
	for checksum, want := range map[uint64]bool{verify.NoChecksum: false, verify.Checksum(1, 1, false): true} {
		m := newMachine(new(lineStore))
		m.Checksums.Use(func(l *verify.ChecksumLog) { l.Put(2, checksum) })
		hasDefect := false
		m.Verify = func(r verify.Result) { hasDefect = hasDefect || r.Defect != "" }

		if err := m.Step(t.Context(), result(2, 1, 1, "")); err != nil || hasDefect != want {
			t.Errorf("checksum %#x: got %v, defect %v; want nil, %v", checksum, err, hasDefect, want)
		}
	}
}

package wire

import (
	"bytes"
	"fmt"
	"testing"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/structpb"
)

func TestCanonicalEncodesAnyDeterministically(t *testing.T) {
	t.Parallel()
	canonical := func(value string) []byte {
		s := &structpb.Struct{Fields: map[string]*structpb.Value{}}
		for i := range 30 {
			s.Fields[fmt.Sprint(i)] = structpb.NewStringValue(value)
		}
		inner, _ := anypb.New(s)
		outer, _ := anypb.New(&spb.Status{Details: []*anypb.Any{inner}})
		m := &spb.Status{Details: []*anypb.Any{
			outer, nil, {TypeUrl: "unknown", Value: []byte{1}}, {TypeUrl: inner.GetTypeUrl(), Value: []byte{0xff}},
		}}
		before, _ := deterministic.Marshal(m)
		got := Canonical(m, before)
		if after, _ := deterministic.Marshal(m); !bytes.Equal(before, after) {
			t.Error("Canonical modified the message")
		}
		return got
	}
	first := canonical("a")
	if !bytes.Equal(first, canonical("a")) {
		t.Error("equal messages have different canonical forms")
	}
	if bytes.Equal(first, canonical("b")) {
		t.Error("different messages have the same canonical form")
	}
}

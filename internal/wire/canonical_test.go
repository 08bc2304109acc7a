package wire

import (
	"bytes"
	"fmt"
	"testing"

	spb "google.golang.org/genproto/googleapis/rpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/typepb"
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

// A release that knows none of the fields keeps them as unknown ones, in the order of the input.
func TestCanonicalDoesNotDependOnTheKnownFields(t *testing.T) {
	t.Parallel()
	value := structpb.NewStringValue("a oneof, which Go encodes last")
	value.ProtoReflect().SetUnknown(protowire.AppendVarint(protowire.AppendTag(nil, 9, protowire.VarintType), 1))
	list := &structpb.ListValue{Values: []*structpb.Value{value, structpb.NewBoolValue(true), value}}
	known := &typepb.Type{Name: "name", Oneofs: []string{"z", "a"}, Edition: "last"}
	for _, m := range []proto.Message{known, list, structpb.NewListValue(list)} {
		input, _ := MarshalInput(m)
		want := Canonical(m, bytes.Clone(input))
		others := []proto.Message{new(emptypb.Empty), m.ProtoReflect().New().Interface()}
		if m == known {
			others = append(others, new(typepb.Field)) // it knows only field 7
		}
		for _, other := range others {
			if err := proto.Unmarshal(input, other); err != nil {
				t.Fatal(err)
			}
			encoded, _ := deterministic.Marshal(other)
			got := Canonical(other, encoded)
			decoded := m.ProtoReflect().New().Interface()
			if err := proto.Unmarshal(got, decoded); err != nil || !bytes.Equal(got, want) || !proto.Equal(decoded, m) {
				t.Errorf("%T as %T has the canonical form %x (%v), want %x", m, other, got, err, want)
			}
		}
	}
}

func FuzzCanonical(f *testing.F) {
	f.Add([]byte("\x32\x08\x0a\x06\x1a\x02ab\x0b\x0c\x48\x01"))
	f.Fuzz(func(t *testing.T, b []byte) {
		once := Canonical(new(structpb.Value), bytes.Clone(b))
		twice := Canonical(new(structpb.Value), bytes.Clone(once))
		if len(once) != len(b) || !bytes.Equal(once, twice) {
			t.Errorf("%x became %x, and then %x", b, once, twice)
		}
	})
}

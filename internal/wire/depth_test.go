package wire

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/understudy-rpc/understudy/internal/format"
)

// nestedValue returns lists and structs with at least the given levels, and at most two more. A
// list adds two levels, and a struct three, because the entry of a map is a message.
func nestedValue(r *rand.Rand, levels int) *structpb.Value {
	v := new(structpb.Value)
	for levels--; levels > 0; {
		if r.IntN(2) == 0 {
			values := []*structpb.Value{v, structpb.NewBoolValue(true)}
			r.Shuffle(len(values), func(i, j int) { values[i], values[j] = values[j], values[i] })
			v = structpb.NewListValue(&structpb.ListValue{Values: values})
			levels -= 2
		} else {
			v = structpb.NewStructValue(&structpb.Struct{Fields: map[string]*structpb.Value{"k": v}})
			levels -= 3
		}
	}
	return v
}

func TestMessageIsTooDeepIfAndOnlyIfItCannotBeDecoded(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 2))
	seen := map[bool]bool{}
	for i := range 24 {
		v := nestedValue(r, format.MaxRowDepth-3+i%6)
		encoded, err := proto.Marshal(v)
		if err != nil {
			t.Fatal(err)
		}

		err = proto.Unmarshal(encoded, new(structpb.Value))
		got := IsTooDeep(v, encoded)
		if got != (err != nil) {
			t.Errorf("value %d: IsTooDeep() = %t, but Unmarshal() = %v", i, got, err)
		}
		seen[got] = true
	}
	if len(seen) != 2 {
		t.Error("the values do not reach both sides of the limit")
	}
}

// Groups, and the delimited messages of editions, have an end tag instead of a length.
func TestDelimitedMessageIsTooDeepIfAndOnlyIfItCannotBeDecoded(t *testing.T) {
	file := new(descriptorpb.FileDescriptorProto)
	err := prototext.Unmarshal([]byte(`name: "node.proto" syntax: "editions" edition: EDITION_2023
		options {features {message_encoding: DELIMITED}}
		message_type {name: "Node" field {name: "next" number: 1 type: TYPE_MESSAGE type_name: ".Node"}}`), file)
	if err != nil {
		t.Fatal(err)
	}
	descriptor, err := protodesc.NewFile(file, nil)
	if err != nil {
		t.Fatal(err)
	}

	for _, levels := range []int{100, 2 * format.MaxRowDepth} { // decoding takes quadratic time below the limit
		encoded := slices.Concat(
			bytes.Repeat(protowire.AppendTag(nil, 1, protowire.StartGroupType), levels-1),
			bytes.Repeat(protowire.AppendTag(nil, 1, protowire.EndGroupType), levels-1))
		node := dynamicpb.NewMessage(descriptor.Messages().Get(0))
		err := proto.Unmarshal(encoded, node)
		if got := IsTooDeep(node, encoded); got != (err != nil) {
			t.Errorf("%d levels: IsTooDeep() = %t, but Unmarshal() = %v", levels, got, err)
		}
	}

	// The deep message follows a sibling, whose end must not end the search.
	start := protowire.AppendTag(nil, 1, protowire.StartGroupType)
	end := protowire.AppendTag(nil, 1, protowire.EndGroupType)
	for levels, want := range map[int]bool{format.MaxRowDepth: false, format.MaxRowDepth + 1: true} {
		encoded := slices.Concat(start, end, bytes.Repeat(start, levels-1), bytes.Repeat(end, levels-1))
		if got := IsTooDeep(dynamicpb.NewMessage(descriptor.Messages().Get(0)), encoded); got != want {
			t.Errorf("%d levels after a sibling: IsTooDeep() = %t, want %t", levels, got, want)
		}
	}
}

// A request, or a row of another type, can be malformed. The decoder must report that.
func TestMalformedMessageIsNotTooDeep(t *testing.T) {
	padding := bytes.Repeat([]byte{0xff}, 4*format.MaxRowDepth)
	for name, start := range map[string][]byte{
		"tag":    nil,
		"length": protowire.AppendTag(nil, 1, protowire.BytesType),
		"group":  protowire.AppendTag(nil, 1, protowire.StartGroupType),
	} {
		if IsTooDeep(new(structpb.Struct), slices.Concat(start, padding)) {
			t.Errorf("a message with a malformed %s is too deep", name)
		}
	}
}

func BenchmarkDepthCheck(b *testing.B) {
	for _, items := range []int{10, 10_000} {
		list := new(structpb.ListValue)
		for range items {
			list.Values = append(list.Values, structpb.NewStringValue("an ordinary item"))
		}
		encoded, _ := proto.Marshal(list) // the strings are valid
		b.Run(fmt.Sprint("check/", items), func(b *testing.B) {
			for b.Loop() {
				IsTooDeep(list, encoded)
			}
		})
		b.Run(fmt.Sprint("encode/", items), func(b *testing.B) {
			for b.Loop() {
				encoded, _ := deterministic.Marshal(list) // likewise
				Canonical(list, encoded)
			}
		})
	}
}

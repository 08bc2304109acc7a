package wire

import (
	"fmt"
	"runtime"
	"slices"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/typepb"
)

// The test is not parallel, because it measures the heap.
func TestExpansionMatchesTheHeap(t *testing.T) {
	const n = 50_000
	liveHeap := func() int {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int(m.HeapAlloc)
	}
	entries := map[string]*structpb.Value{}
	for i := range n {
		entries[fmt.Sprint(i)] = new(structpb.Value)
	}
	fields := slices.Repeat([]*descriptorpb.FieldDescriptorProto{{}}, n)
	for name, m := range map[string]proto.Message{
		"submessages": &typepb.Type{Fields: slices.Repeat([]*typepb.Field{{}}, n)},
		"nested":      &descriptorpb.DescriptorProto{NestedType: []*descriptorpb.DescriptorProto{{Field: fields}}},
		"strings":     &typepb.Type{Oneofs: make([]string, n)},
		"packed":      &descriptorpb.SourceCodeInfo_Location{Path: make([]int32, 4*n)},
		"map":         &structpb.Struct{Fields: entries},
	} {
		b, err := proto.Marshal(m)
		if err != nil {
			t.Fatal(err)
		}
		sizer := SizerOf(m.ProtoReflect().Descriptor())
		decoded := m.ProtoReflect().New().Interface()
		before := liveHeap()
		if err := proto.Unmarshal(b, decoded); err != nil {
			t.Fatal(err)
		}
		if want, got := liveHeap()-before, sizer.Expansion(b); got < want*2/3 || got > want*3/2 {
			t.Errorf("%s: Expansion = %d, want about %d", name, got, want)
		}
		// The count covers the whole process, so one run could include an unrelated allocation.
		if allocs := testing.AllocsPerRun(20, func() { sizer.Expansion(b[:len(b)-1]) }); allocs != 0 {
			t.Errorf("%s: Expansion made %v allocations", name, allocs)
		}
		runtime.KeepAlive(decoded)
	}
}

package tables

import (
	"fmt"
	"runtime"
	"slices"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// filledStore returns a DB with n rows of 100 bytes in each table.
func filledStore(t testing.TB, n int, tables ...string) *DB {
	s := New(&Catalog{Tables: map[string]protoreflect.MessageType{}})
	for _, table := range tables {
		must(t, s.catalog.AddTable(table, text("").ProtoReflect().Type()))
		for i := range n {
			tx := s.Begin(wire.Protocol, nil)
			tx.Put(table, fmt.Sprint(i), wrapperspb.Bytes(make([]byte, 100)))
			if err := s.Apply(tx.TakeWrites()); err != nil {
				t.Fatal(err)
			}
		}
	}
	return s
}

func slotsExceptEvery(n slot.ID) *slot.Set {
	set := new(slot.Set)
	for id := range slot.ID(slot.Count) {
		if id%n != 0 {
			set.Add(id)
		}
	}
	return set
}

func TestExportAndDeleteCoverEveryTable(t *testing.T) {
	source := filledStore(t, 500, "a", "a\x01", "ab", "\x01")
	moving := slotsExceptEvery(2)
	before := source.Sizes()
	rows := source.Export(moving)
	source.DeleteSlots(moving)
	target := filledStore(t, 0, "a", "a\x01", "ab", "\x01")
	for row := range rows {
		if kept, err := Filter(row, moving); err != nil || !slices.Equal(kept, row) || target.Apply(row) != nil {
			t.Fatalf("exported %q; Filter = %q, %v", row, kept, err)
		}
	}
	stayed := source.Sizes()
	moved := target.Sizes()
	for id, size := range before {
		if has, lacks := moved[id], stayed[id]; moving.Has(slot.ID(id)) && (has != size || lacks != 0) ||
			!moving.Has(slot.ID(id)) && (has != 0 || lacks != size) {
			t.Errorf("slot %d had %d bytes; %d moved and %d stayed", id, size, has, lacks)
		}
	}
}

func TestDeleteSlotsFreesMemory(t *testing.T) {
	heap := func() float64 {
		var stats runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&stats)
		return float64(stats.HeapAlloc)
	}
	empty := heap()
	s := filledStore(t, 40_000, "rows")
	full := heap()
	s.DeleteSlots(slotsExceptEvery(4))
	share := (heap() - empty) / (full - empty)
	t.Logf("a quarter of the slots takes %.2f of the memory", share)
	if share > 0.35 {
		t.Error("want at most 0.35")
	}
	runtime.KeepAlive(s)
}

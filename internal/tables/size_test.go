package tables

import (
	"bytes"
	"fmt"
	"runtime"
	"strings"
	"testing"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/slot"
)

func indexedCatalog(t *testing.T) *Catalog {
	c, err := Declare(DeclareFunc(func(c *Catalog) error {
		value := (*wrapperspb.StringValue)(nil).ProtoReflect().Type()
		_ = c.AddTable("plain", value)
		_ = c.AddTable("indexed", value)
		return c.AddIndex(&Index{Table: "indexed", Fields: []string{"value"}})
	}))
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// putRows returns the growth that Growth has predicted.
func putRows(t *testing.T, db *DB, table, keyFormat string, rows, size int) (growth int) {
	for i := range rows {
		tx := db.Begin(nil)
		tx.Put(table, fmt.Sprintf(keyFormat, i), wrapperspb.String(strings.Repeat("x", size)))
		growth += tx.Growth(db.Catalog().IndexLayouts())
		if err := db.Apply(tx.TakeWrites()); err != nil {
			t.Fatal(err)
		}
	}
	return growth
}

// The test is not parallel, because it measures the heap.
func TestFootprintApproximatesTheHeap(t *testing.T) {
	heap := func() int {
		var m runtime.MemStats
		runtime.GC()
		runtime.ReadMemStats(&m)
		return int(m.HeapAlloc)
	}
	for _, tt := range []struct {
		table, keyFormat string
		rows, size       int
	}{
		{"plain", "%d", 20_000, 0}, {"plain", "log/%08d", 20_000, 0}, {"plain", "%d", 10_000, 130},
		{"indexed", "%d", 10_000, 20}, {"plain", "%d", 200, 24 << 10},
	} {
		db := New(indexedCatalog(t))
		before := heap()
		putRows(t, db, tt.table, tt.keyFormat, tt.rows, tt.size)
		ratio := float64(heap()-before) / float64(db.Footprint())
		t.Logf("%+v: the heap is %.2f times the footprint", tt, ratio)
		if ratio < 0.5 || ratio > 1.1 {
			t.Fail()
		}
	}
}

func TestFootprintDependsOnlyOnTheRows(t *testing.T) {
	t.Parallel()
	db := New(indexedCatalog(t))
	if growth := putRows(t, db, "plain", "%d", 10, 50); growth != db.Footprint() {
		t.Errorf("Growth predicted %d bytes, but the footprint is %d", growth, db.Footprint())
	}
	putRows(t, db, "indexed", "%d", 10, 100)
	putRows(t, db, "indexed", "%d", 5, 10)
	checkpoint := encode(t, db)
	restored := New(db.Catalog())
	bySlot := 0
	measured, err := db.Catalog().Measure(bytes.NewReader(checkpoint))
	if err != nil || restored.Restore(bytes.NewReader(checkpoint)) != nil {
		t.Fatal("cannot read the checkpoint:", err)
	}
	for _, n := range db.Footprints() {
		bySlot += int(n)
	}
	if want := db.Footprint(); measured != want || restored.Footprint() != want || bySlot != want {
		t.Errorf("measured %d, restored %d, by slot %d; want %d", measured, restored.Footprint(), bySlot, want)
	}
	db.DeleteSlots(slot.All())
	if db.Footprint() != 0 {
		t.Errorf("%d bytes remain without rows", db.Footprint())
	}
}

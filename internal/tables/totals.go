package tables

import (
	"strings"

	"github.com/understudy-rpc/understudy/internal/slot"
)

// totals holds the size of each slot and each table, so that a move or an operator need not read
// all rows.
type totals struct {
	bySlot  [slot.Count]slotSize
	byTable map[string]*TableSize
}

type slotSize struct{ bytes, footprint int }

// A TableSize counts rows, and the bytes of their keys and values.
type TableSize struct{ Rows, Bytes int }

func newTotals() *totals { return &totals{byTable: map[string]*TableSize{}} }

// add records that r has replaced the value old, and changed the Footprint by growth. It does
// nothing if all is nil.
func (all *totals) add(r record, old []byte, growth int) {
	if all == nil {
		return
	}
	is := r.tableSize()
	was := record{r.id, old}.tableSize()

	table, _ := r.id.split()
	total := all.byTable[table]
	if total == nil {
		total = new(TableSize)
		all.byTable[strings.Clone(table)] = total // the name is part of a longer ID
	}
	total.Rows += is.Rows - was.Rows
	total.Bytes += is.Bytes - was.Bytes

	if !IsGroupTable(table) {
		size := &all.bySlot[r.id.slot()]
		size.bytes += is.Bytes - was.Bytes
		size.footprint += growth
	}
}

// tableSize returns what r adds to the size of its table.
func (r record) tableSize() TableSize {
	if r.value == nil {
		return TableSize{}
	}
	_, key := r.id.split()
	return TableSize{Rows: 1, Bytes: len(key) + len(r.value)}
}

// TableSizes returns the sizes of the tables within the given slots, and the slots that were owned
// at that moment. A group's own tables count in full. It reads only the rows of the other slots,
// which a shard has only until they have moved.
func (s *DB) TableSizes(slots *slot.Set) (sizes map[string]TableSize, owned *slot.Share) {
	sizes = map[string]TableSize{}
	others := new(slot.Set)

	s.mu.Lock()
	for table, total := range s.totals.byTable {
		sizes[table] = *total
	}
	for id, size := range &s.totals.bySlot {
		if size.footprint > 0 && !slots.Has(slot.ID(id)) {
			others.Add(slot.ID(id))
		}
	}
	v, owned := s.pin()
	s.mu.Unlock()
	defer s.unpin(v)

	for id, value := range rowsIn(v.rows, others) {
		table, _ := id.split()
		row := record{id, value}.tableSize()
		sizes[table] = TableSize{sizes[table].Rows - row.Rows, sizes[table].Bytes - row.Bytes}
	}
	return sizes, owned
}

// Sizes returns the bytes of keys and values in each slot. It reads no row.
func (s *DB) Sizes() []uint64 { return s.listBySlot(func(size slotSize) int { return size.bytes }) }

// Footprints returns each slot's part of the Footprint. It reads no row.
func (s *DB) Footprints() []uint64 {
	return s.listBySlot(func(size slotSize) int { return size.footprint })
}

// FootprintIn returns the sum of the Footprints of the given slots.
func (s *DB) FootprintIn(slots *slot.Set) (sum int) {
	for id, size := range s.Footprints() {
		if slots.Has(slot.ID(id)) {
			sum += int(size)
		}
	}
	return sum
}

func (s *DB) listBySlot(field func(slotSize) int) []uint64 {
	s.mu.Lock()
	defer s.mu.Unlock()
	list := make([]uint64, slot.Count)
	for id, size := range &s.totals.bySlot {
		list[id] = uint64(field(size))
	}
	return list
}

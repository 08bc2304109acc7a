package idempotency

import (
	"math/rand/v2"
	"slices"

	"github.com/understudy-rpc/understudy/internal/slot"
)

// A Snapshot is the contents of a table, oldest first. It never changes.
type Snapshot [][]byte

// Snapshot captures the rows without copying the settled ones.
func (t *Table) Snapshot() Snapshot {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.settle()
	s := make(Snapshot, len(t.blocks))
	for i := range t.blocks {
		t.blocks[i].shared = true
		s[i] = slices.Clip(t.blocks[i].data)
	}
	return append(s, packRows(t.pending)...)
}

// packRows returns a snapshot of rows.
func packRows(rows []*Row) (s Snapshot) {
	for _, r := range rows {
		if len(s) == 0 || len(s[len(s)-1])+r.packedSize() > blockSize {
			s = append(s, nil)
		}
		s[len(s)-1] = appendRecord(s[len(s)-1], r)
	}
	return s
}

func (s Snapshot) all(yield func(record) bool) {
	for _, data := range s {
		for r := range records(data).all {
			if !yield(r) {
				return
			}
		}
	}
}

// Rows unpacks s, which takes much memory if it is large.
func (s Snapshot) Rows() (rows []*Row) {
	for r := range s.all {
		rows = append(rows, new(r.row()))
	}
	return rows
}

// Restore replaces the contents of the table with s, whose memory it shares. See SetSharded for
// sharded.
func (t *Table) Restore(s Snapshot, sharded bool) {
	rows := 0
	for range s.all {
		rows++
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	t.anySlotVersion.Store(rand.Uint64())
	t.sharded = sharded
	t.pending = nil
	t.pendingByID = map[rowKey]*Row{}
	t.pendingTally = tally{}
	t.blocks = nil
	t.index = newIndex(rows)
	t.counts = newCounts()
	t.settled = tally{}
	t.inSlot = map[slot.ID]tally{}
	t.peakRows = 0
	t.young = map[uint64]tally{}
	t.allYoung = tally{}

	for _, data := range s {
		t.addBlock(slices.Clip(data)).shared = true
		for r := range records(data).all {
			t.enter(r)
			if !r.has(isImported) {
				t.charge(r.principal(), r.tally())
			}
		}
	}
	t.publishSize()
}

package idempotency

import "github.com/understudy-rpc/understudy/internal/format"

// Estimates of the heap, in bytes.
const (
	// indexOverhead covers a record's entry in the index, and its part of a block's unused space.
	indexOverhead = 18
	// principalOverhead covers the entries of a principal in the maps of a table.
	principalOverhead = 64
)

// A tally sums up rows, so that either measure of their size can be derived.
type tally struct {
	rows    int
	packed  int // the bytes of their records
	replies int // the part of packed that the replies have
}

func (r *Row) tally() tally   { return tally{1, r.packedSize(), len(r.Reply)} }
func (r record) tally() tally { return tally{1, len(r), len(r.reply())} }

func (s *tally) add(other tally) {
	s.rows += other.rows
	s.packed += other.packed
	s.replies += other.replies
}

func (s tally) cost() int { return s.rows*format.RecordOverhead + s.replies }
func (s tally) heap() int { return s.rows*indexOverhead + s.packed }

func (s tally) negated() tally { return tally{-s.rows, -s.packed, -s.replies} }

// addTally adds delta to a value of m, and deletes the value if nothing is left.
func addTally[K comparable](m map[K]tally, key K, delta tally) {
	delta.add(m[key])
	if delta == (tally{}) {
		delete(m, key)
	} else {
		m[key] = delta
	}
}

// countsHeap reports whether quotas count the heap size of the rows. Until then they count the
// cost, because the group may have a replica that does not pack its rows and needs that much.
func (t *Table) countsHeap() bool { return t.log.Protocol() >= format.RecordProtocol }

// sizeOf returns the bytes that rows count in the quotas.
func (t *Table) sizeOf(rows tally) int {
	if t.countsHeap() {
		return rows.heap()
	}
	return rows.cost()
}

// youngSize returns the part of Size that the young rows have.
func (t *Table) youngSize() int {
	if t.countsHeap() {
		return t.allYoung.heap() + len(t.young)*principalOverhead
	}
	return t.allYoung.cost()
}

// Size returns the bytes that all rows count in the state quota.
func (t *Table) Size() int {
	if t.countsHeap() {
		return int(t.heap.Load())
	}
	return t.Cost()
}

// Cost returns the size of the replies, plus format.RecordOverhead for each row. Unlike the heap
// size, it is part of the protocol.
func (t *Table) Cost() int { return int(t.cost.Load()) }

func (t *Table) publishSize() {
	all := t.settled
	all.add(t.pendingTally)
	principals := max(len(t.counts.rows), len(t.young)) // only the second has those of pending rows
	t.cost.Store(int64(all.cost()))
	t.heap.Store(int64(all.heap() + principals*principalOverhead))
}

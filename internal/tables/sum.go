package tables

import (
	"encoding/binary"
	"iter"
	"math/bits"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/slot"
)

// This file implements the totals that a sum keeps for each group of rows.
//
// The entries of such an index are totals. Its depth is the number of leading key segments that the
// rows of a group share. Rows move between shards by whole slots.
//
// At depth 0, a group has rows in many slots, and a shard stores some that it does not own while a
// move copies or deletes them. The group's totalEntry covers all stored rows, and a read subtracts
// the slotTotalEntry of each slot that is stored but not owned. Between moves there is no such
// slot, so a read in a shard costs what it does elsewhere.

// A Total converts to understudy.Total.
type Total struct{ Count, Sum int64 }

// A total describes some rows of a group, or the difference between two such sets.
type total struct {
	count uint64
	// high and low are a signed sum of 128 bits. It cannot overflow, so the order of the additions,
	// which differs between replicas, does not matter.
	high, low uint64
	// checksum depends on the slots of the rows. Without it, a watch would miss a new row if a move
	// deleted a row with the same amount from another slot, because the total would look unchanged.
	checksum uint64
}

const totalSize = 32

// newTotal returns the total of one row with the given amount, in slot s.
func newTotal(s slot.ID, amount int64) total {
	// The checksum must tell equal amounts in different slots apart. So hash the slot to an odd
	// weight that is unrelated to those of the other slots.
	const multiplier = 0x9e3779b97f4a7c15 // 2^64 divided by the golden ratio, as in Fibonacci hashing
	weight := (uint64(s) + 1) * multiplier
	weight = (weight^weight>>32)*multiplier | 1

	// high extends the amount's sign. The checksum's last term makes it depend on the row's slot
	// even if the amount is 0.
	return total{count: 1, high: uint64(amount >> 63), low: uint64(amount),
		checksum: weight*uint64(amount) + bits.ReverseBytes64(weight)}
}

// plus returns the total of the rows of t and u together.
func (t total) plus(u total) total {
	low, carry := bits.Add64(t.low, u.low, 0)
	return total{t.count + u.count, t.high + u.high + carry, low, t.checksum + u.checksum}
}

// minus returns t without the rows of u.
func (t total) minus(u total) total {
	low, borrow := bits.Sub64(t.low, u.low, 0)
	return total{t.count - u.count, t.high - u.high - borrow, low, t.checksum - u.checksum}
}

// fitsInt64 reports whether the high half of the sum only repeats the sign of the low one.
func (t total) fitsInt64() bool { return int64(t.high) == int64(t.low)>>63 }

// encode returns the value of t's entry. It is nil if t has no rows, which deletes the entry.
func (t total) encode() []byte {
	if t.count == 0 {
		return nil
	}
	b := make([]byte, 0, totalSize)
	for _, word := range [...]uint64{t.count, t.high, t.low, t.checksum} {
		b = binary.BigEndian.AppendUint64(b, word)
	}
	return b
}

// decodeTotal is the inverse of encode.
func decodeTotal(b []byte) total {
	if b == nil {
		return total{}
	}
	word := binary.BigEndian.Uint64
	return total{word(b), word(b[8:]), word(b[16:]), word(b[24:])}
}

// slotTotalID returns the ID of the entry with slot s's part of a total. group is that total's ID.
func slotTotalID(group rowID, s slot.ID) rowID {
	// The ID is that of the total with another kind, followed by the slot. The constant capacity
	// keeps a typical ID on the stack while it is built.
	b := append(make([]byte, 0, 128), group...)
	b[kindOffset] = byte(slotTotalEntry)
	return rowID(binary.BigEndian.AppendUint16(b, uint16(s)))
}

// slotOfTotal returns the slot of a slotTotalEntry. slotTotalID has put it in the last two bytes.
func slotOfTotal(id rowID) slot.ID { return slot.ID(id[len(id)-2])<<8 | slot.ID(id[len(id)-1]) }

// isTotalOfAllSlots reports whether id is that of a total of depth 0, whose rows can be in any
// slot.
func isTotalOfAllSlots(c *Catalog, id rowID) bool {
	// Only the ID of an index entry, as opposed to a row, has a kind and a declaring index.
	return id.isEntry() && id.kind() == totalEntry && c.declarationOf(id).Depth == 0
}

// addSummedSlot records in v.summed that slot s has a part in some total, which a read must
// subtract if the shard does not own s.
func (v *view) addSummedSlot(s slot.ID) {
	if v.summed != nil && v.summed.Has(s) {
		return
	}

	summed := new(slot.Set) // former views share the current set
	if v.summed != nil {
		*summed = *v.summed
	}
	summed.Add(s)
	v.summed = summed
}

// removeSummedSlots records that the given slots have no rows, so that reads need not subtract
// them.
func (s *DB) removeSummedSlots(slots *slot.Set) {
	// s.live is the current view. Changing it needs both mutexes, because commits hold only mu to
	// read it, and lookups only viewMu.
	s.mu.Lock()
	defer s.mu.Unlock()
	s.viewMu.Lock()
	defer s.viewMu.Unlock()
	if s.live.summed != nil {
		s.forkIfRead() // a view with readers must not change, so continue in a copy
		s.live.summed = new(without(s.live.summed, slots))
	}
}

// without returns the slots of all that are not in some.
func without(all, some *slot.Set) (rest slot.Set) {
	for i := range rest { // a slot.Set is a bitmap of words
		rest[i] = all[i] &^ some[i]
	}
	return rest
}

// ownedTotal returns the value that a totalEntry of depth 0 would have in v with only the rows of
// the given slots, or of all if they are nil. A nil v is the current view.
func (s *DB) ownedTotal(v *view, group rowID, owned *slot.Share) []byte {
	// A move changes the total and its parts concurrently, so read all of them under one lock.
	// beginLookup takes that lock only for the current view, because the others do not change.
	v, isLocked := s.beginLookup(v)
	defer s.endLookup(isLocked)

	t := decodeTotal(v.entries.Get(group))
	if owned != nil && v.summed != nil {
		others := without(v.summed, &owned.Set)
		for other := range others.All() {
			t = t.minus(decodeTotal(v.entries.Get(slotTotalID(group, other))))
		}
	}
	return t.encode()
}

// Totals iterates over the groups that q selects in a sum. It yields the values that identify each
// group, as the Go type that the sum declares (Func.Type), with the group's total. A sum that does
// not fit an int64 fails the transaction.
func (tx *Tx) Totals(q Query) iter.Seq2[any, Total] {
	return func(yield func(any, Total) bool) {
		c, err := tx.open(q) // c is a cursor over the entries of the totals
		if err != nil {
			tx.Fail(err)
			return
		}
		defer tx.close(c)

		// An empty ID means that the scan has ended, or that the transaction has failed.
		for r := tx.next(c); r.id != ""; r = tx.next(c) {
			t := decodeTotal(r.value)
			if t.count == 0 { // all rows of the group are in other shards
				continue
			}

			// After the prefix that all IDs of the scan share, an ID holds the group's values.
			group := c.index.decodeValues(string(r.id[len(c.prefix):]))
			if !t.fitsInt64() {
				tx.Fail(status.Errorf(codes.OutOfRange,
					"understudy: %v: the total of group %v does not fit an int64", q.Index, group))
				return
			}
			if !yield(group, Total{Count: int64(t.count), Sum: int64(t.low)}) {
				return
			}
		}
	}
}

package tables

import (
	"bytes"
	"encoding/binary"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/slot"
)

// This file maintains the entries of computed indexes, whose columns come from a user's function.
// What that function returns for a row is the row's result. The index of a sum keeps a total for
// each group of rows with equal columns. An index of depth n orders the rows below each key of n
// segments separately, so only at depth 0 does it span slots, which are the hash buckets of keys
// that move between shards.

// An entryKind is the second byte of an entry's ID, which the index's number leaves free. An index
// of fields has only the kind rowEntry. The prefix below is that of [index.appendPrefix].
type entryKind byte

const kindOffset = 1

const (
	// A rowEntry places a row in the index's order. See [index] for its ID. It stores no value.
	rowEntry entryKind = iota
	// A totalEntry holds the total of a group. Its ID is the prefix and the columns.
	totalEntry
	// A slotTotalEntry holds what the rows of one slot add to a totalEntry of depth 0. Its ID is
	// the prefix, the columns and the slot.
	slotTotalEntry
	// A resultEntry holds a row's result. Its ID is the index's number, the row's slot and its key.
	resultEntry
	// A failureEntry marks a row for which the function has failed. Its ID is the prefix and the
	// row's key, and its value is empty.
	failureEntry
)

// kind returns the kind of an entry.
func (id rowID) kind() entryKind { return entryKind(id[kindOffset]) }

// scannedKind returns the kind of the entries that a scan of x visits.
func (x *index) scannedKind() entryKind {
	if x.isSum() {
		return totalEntry
	}
	return rowEntry
}

// resultID returns the ID of the entry that stores the function's result for the row with the given
// slot and key.
func (x *index) resultID(s slot.ID, key string) rowID {
	// appendNumber starts the ID with the kind and the index's number. The capacity is a guess.
	b := x.appendNumber(make([]byte, 0, 128), resultEntry)
	b = binary.BigEndian.AppendUint16(b, uint16(s))
	return rowID(append(b, key...))
}

// entryID returns the ID of the entry to which a row's result r leads: the row's place in the
// index, the total of its group, or the marker of a failure. It returns "" if r is nil.
func (x *index) entryID(key string, r result) rowID {
	if r == nil {
		return ""
	}

	// above is the first x.Depth segments of the key. appendPrefix writes the kind that scans
	// visit, so replace that with the result's own, which may be failureEntry.
	above, _ := ancestor(key, x.Depth) // the row has a result only if it is deep enough
	b := x.appendPrefix(make([]byte, 0, 128), above)
	b[kindOffset] = byte(r.kind())
	b = append(b, r.columns()...)

	// All rows of a group share its total. The other entries belong to one row, so they need its
	// key.
	if r.kind() != totalEntry {
		b = append(b, key...)
	}
	return rowID(b)
}

// computedEntriesOf returns the IDs of the entries to which a row leads in the computed indexes of
// its table. It looks in each of the given views, which are versions of the whole DB.
func (c *Catalog) computedEntriesOf(row rowID, views ...*view) (ids []rowID) {
	table, key := row.split()
	for _, x := range c.computed[table] {
		for _, v := range views {
			if stored := v.entries.Get(x.resultID(row.slot(), key)); stored != nil {
				ids = append(ids, x.entryID(key, stored))
			}
		}
	}
	return ids
}

// entryFootprint returns what an entry of a computed index costs in the state quota, or 0 if value
// is nil.
func (x *index) entryFootprint(id rowID, value []byte) int {
	switch kind := id.kind(); {
	case value == nil:
		return 0
	case kind == rowEntry: // value is that of its row, which the entry does not store
		return format.RowCost(len(id))
	case kind == totalEntry && x.Depth == 0:
		// This total spans slots, but a move must know the footprint of each slot. So each of its
		// slotTotalEntries pays for it, by counting twice in the next case.
		return 0
	case kind == slotTotalEntry:
		return 2 * format.RowCost(len(id)+len(value))
	default:
		return format.RowCost(len(id) + len(value))
	}
}

// An entryStore holds the entries that a write changes: those of a view, or those that a
// transaction sees.
type entryStore interface {
	// get returns the value of an entry other than a rowEntry, or nil.
	get(id rowID) []byte
	// set replaces the value old. Both values of a rowEntry are those of its row, as in reindex.
	set(entry record, old []byte)
}

// updateComputed updates the computed indexes of a table for a write. r is the new row or a
// deletion, old the row's former value, and results what the functions have returned for r. It
// returns the change of the footprint, which is the size that counts toward the state quota.
func (c *Catalog) updateComputed(entries entryStore, r record, old []byte, results rowResults) (growth int) {
	table, key := r.id.split()
	for i, x := range c.computed[table] {
		u := indexUpdate{index: x, entries: entries, slot: r.id.slot(), key: key, oldRow: old, newRow: r.value}

		// results has an element for each index, except for a deletion, which has none.
		if r.value == nil {
			u.replaceResult(nil)
		} else {
			u.replaceResult(results[i])
		}
		growth += u.growth
	}
	return growth
}

// HasViews reports whether the release declares a computed index or a sum.
func (c *Catalog) HasViews() bool { return len(c.computed) > 0 }

// hasComputed reports whether the table of a row has a computed index.
func (c *Catalog) hasComputed(id rowID) bool {
	// Most services have no such index. Save each of their writes the parsing of the ID.
	if len(c.computed) == 0 {
		return false
	}
	table, _ := id.split()
	return len(c.computed[table]) > 0
}

// An indexUpdate applies the write of one row to one computed index.
type indexUpdate struct {
	index          *index
	entries        entryStore
	slot           slot.ID
	key            string
	oldRow, newRow []byte
	growth         int // of the footprint, so far
}

// replaceResult undoes the row's stored result, and applies the new one, is. Either is nil if the
// row does not exist, or if the index omits it.
func (u *indexUpdate) replaceResult(is result) {
	id := u.index.resultID(u.slot, u.key)
	was := result(u.entries.get(id))
	if bytes.Equal(was, is) {
		// The entries stay as they are, but the watches of a scan must see the row's new value. A
		// watch belongs to a call that waits for a change of what it has read, and set informs it.
		if is != nil && is.kind() == rowEntry {
			u.set(u.index.entryID(u.key, is), u.newRow, u.oldRow)
		}
		return
	}
	u.set(id, is, was)

	// Move the row from the entry of its old result to that of the new one. Different results lead
	// to the same entry only in a sum, where the ID omits the amount.
	from := u.index.entryID(u.key, was)
	to := u.index.entryID(u.key, is)
	if from == to { // only the amount differs
		u.addToTotal(to, u.totalOf(is).minus(u.totalOf(was)))
		return
	}
	if was != nil {
		u.leave(from, was)
	}
	if is != nil {
		u.join(to, is)
	}
}

// leave removes the row from the entry of its former result.
func (u *indexUpdate) leave(id rowID, was result) {
	// Subtract the row from a total, or else delete its entry by setting nil. The former value of a
	// failure's marker is empty, and that of a rowEntry counts as its row's.
	switch id.kind() {
	case totalEntry:
		u.addToTotal(id, total{}.minus(u.totalOf(was)))
	case failureEntry:
		u.set(id, nil, []byte{})
	default:
		u.set(id, nil, u.oldRow)
	}
}

// join adds the row to the entry of its new result.
func (u *indexUpdate) join(id rowID, is result) {
	// Add the row to a total, or else create its entry, whose former value is thus nil. A failure's
	// marker is empty, and the value of a rowEntry counts as its row's.
	switch id.kind() {
	case totalEntry:
		u.addToTotal(id, u.totalOf(is))
	case failureEntry:
		u.set(id, []byte{}, nil)
	default:
		u.set(id, u.newRow, nil)
	}
}

// totalOf returns what the row adds to the total of its group: a count of 1, its amount, and a
// checksum of its slot, with which a watch tells equal amounts in different slots apart.
func (u *indexUpdate) totalOf(r result) total { return newTotal(u.slot, r.amount()) }

// addToTotal changes a group's total. At depth 0 a group spans slots, so it also changes the part
// of the row's slot, which a read subtracts while the shard stores that slot without owning it.
func (u *indexUpdate) addToTotal(group rowID, change total) {
	add := func(id rowID) {
		// A missing entry decodes as zero. A total without rows encodes as nil, which deletes it.
		stored := u.entries.get(id)
		u.set(id, decodeTotal(stored).plus(change).encode(), stored)
	}

	add(group)
	if u.index.Depth == 0 {
		add(slotTotalID(group, u.slot))
	}
}

// set replaces the value old of an entry, and adds the change of its footprint to u.growth.
func (u *indexUpdate) set(id rowID, value, old []byte) {
	u.growth += u.index.entryFootprint(id, value) - u.index.entryFootprint(id, old)
	u.entries.set(record{id, value}, old)
}

// viewEntries is the entryStore of a view that nothing observes.
type viewEntries struct{ *view }

// get and set implement entryStore directly on the view's tree of entries.
func (v viewEntries) get(id rowID) []byte          { return v.entries.Get(id) }
func (v viewEntries) set(entry record, old []byte) { v.applyEntry(entry, old) }

// changedTotals holds the totals that a series of writes has changed. The value of a deleted total
// is nil. The zero value is empty.
type changedTotals map[rowID][]byte

// add stores entry if it is a total, and reports whether it is.
func (all *changedTotals) add(entry record) bool {
	if kind := entry.id.kind(); kind != totalEntry && kind != slotTotalEntry {
		return false
	}
	if *all == nil {
		*all = changedTotals{}
	}
	(*all)[entry.id] = entry.value
	return true
}

// committedEntries is the entryStore of a commit. Many of its rows may share a total, so it writes
// the totals to the view only once, in finish.
type committedEntries struct {
	db     *DB
	view   *view
	before record // the row that is being written, with its former value
	totals changedTotals
}

// get returns the value of an entry, which for a total includes the commit's earlier rows.
func (c *committedEntries) get(id rowID) []byte {
	if value, ok := c.totals[id]; ok {
		return value
	}
	return c.view.entries.Get(id)
}

// set writes the entry, or keeps it for finish if it is a total. It reports the change at once to
// the calls and streams that wait for one (watches and listeners). A watch saves c.before, so that
// a checkpoint can store the rows that a waiting stream has seen.
func (c *committedEntries) set(entry record, old []byte) {
	if !c.totals.add(entry) {
		c.view.applyEntry(entry, old)
	}
	c.db.reportEntry(entry, old, c.before)
}

// finish writes the totals, and empties c for the next commit.
func (c *committedEntries) finish() {
	if c.view == nil { // no row of the commit has a computed index
		return
	}
	for id, value := range c.totals {
		// applyEntry needs the former value only for a rowEntry, so nil will do.
		c.view.applyEntry(record{id, value}, nil)
	}
	*c = committedEntries{}
}

// bufferedEntries is the entryStore of a transaction's overlay. It requires Tx.mu.
type bufferedEntries struct{ tx *Tx }

// get returns the value of an entry as the transaction sees it, with its uncommitted writes.
func (b bufferedEntries) get(id rowID) []byte {
	tx := b.tx

	// tx.entries lays the buffered entries over the committed ones. It has no lookup by ID, so scan
	// forward (reverse is false) through the range that has only id.
	r := tx.entries.first(tx.db, span{id, id + "\x00"}, false)

	// A committed total of depth 0 includes the rows of slots that this shard does not own, which a
	// move may add or delete at any time. Leave those out, because the caller buffers a new total,
	// which would not follow such changes. A total that is buffered already (hasPut) omits them.
	// The nil view selects the current rows.
	if r.value != nil && isTotalOfAllSlots(tx.db.catalog, id) && !tx.entries.hasPut(id) {
		return tx.db.ownedTotal(nil, id, tx.Owned())
	}
	return r.value
}

// set buffers the entry for the transaction's own scans, and commits nothing. The overlay reads the
// DB to find the committed entry that a deletion must hide.
func (b bufferedEntries) set(entry record, _ []byte) { b.tx.entries.set(b.tx.db, entry) }

package idempotency

import (
	"slices"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/orderstate"
)

// noSlot is the slot of a call without keys that names its group. Its row never moves.
const noSlot = slot.Count

// anySlot is the slot of a row from before a change of keys, whose retry may run in any slot. Every
// move copies such a row, and none deletes it.
const anySlot = slot.Count + 1

// rowKey is the scope in which an idempotency key is unique.
type rowKey struct {
	id   Hash
	slot slot.ID // noSlot unless the service is sharded
}

func (t *Table) keyOf(c *Call) rowKey {
	if t.sharded {
		return rowKey{c.id, c.slot}
	}
	return rowKey{c.id, noSlot}
}

// SetSlot assigns c to the slot of its keys.
func (c *Call) SetSlot(id slot.ID) { c.slot = id }

// SetAnySlot makes the row of c answer a retry in any slot.
func (c *Call) SetAnySlot() { c.slot = anySlot }

// IsInAnySlot reports whether the row of c answers a retry in any slot.
func (c *Call) IsInAnySlot() bool { return c.slot == anySlot }

// SetAnySlot calls Call.SetAnySlot for all rows. No step may be running.
func (t *Table) SetAnySlot() {
	t.mu.Lock()
	defer t.mu.Unlock()
	for i, r := range t.rows {
		changed := *r
		changed.SetAnySlot()
		t.rows[i] = &changed
	}
	t.reindex()
}

// lookUp returns the row with c's key, or nil.
func (t *Table) lookUp(c *Call) *Row {
	r := t.byID[t.keyOf(c)]
	if r == nil && t.sharded {
		return t.byID[rowKey{c.id, anySlot}]
	}
	return r
}

// isAfter reports whether an entry after k, which is not executed, has added r.
func (t *Table) isAfter(r *Row, k orderstate.OrderNum) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return slices.Contains(t.rows[t.positionOf(k+1):], r)
}

// SetScope makes the scope of a call without keys part of its request, so that a stored reply does
// not answer a scan of other slots. The scope of the whole service changes nothing, so that a retry
// still matches after its method has gained keys or lost them.
func (c *Call) SetScope(s slot.Scope) {
	if s == "" {
		return
	}
	c.raw = hash(string(s), c.raw[:])
	c.canonical = hash(string(s), c.canonical[:])
}

// IsIn reports whether c belongs to one of the slots.
func (c *Call) IsIn(slots *slot.Set) bool { return c.slot < slot.Count && slots.Has(c.slot) }

// SetSharded selects whether keys are unique per slot, so that the result of a call does not depend
// on which slots share a group. No turn may be running if that changes.
func (t *Table) SetSharded(sharded bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.sharded != sharded {
		t.sharded = sharded
		t.reindex()
	}
}

// reindex rebuilds byID. A later row replaces an expired one with the same key.
func (t *Table) reindex() {
	t.byID = make(map[rowKey]*Row, len(t.rows))
	for _, r := range t.rows {
		t.byID[t.keyOf(&r.Call)] = r
	}
}

// Export returns the rows of slots in which no turn is open, oldest first.
func (t *Table) Export(slots *slot.Set) []*Row {
	return t.export(func(c *Call) bool { return c.IsIn(slots) })
}

// ExportAnySlot returns the rows that every move must copy, oldest first.
func (t *Table) ExportAnySlot() []*Row { return t.export((*Call).IsInAnySlot) }

func (t *Table) export(match func(*Call) bool) (rows []*Row) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, r := range t.rows {
		if match(&r.Call) {
			rows = append(rows, r)
		}
	}
	return rows
}

// Import adds rows from another group in entry k, which must not count as executed yet. They keep
// their age. It takes ownership of them.
func (t *Table) Import(rows []*Row, k orderstate.OrderNum) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, r := range rows {
		r.orderNum = k
		r.imported = true
	}
	t.insert(t.positionOf(k), rows...)
}

// DeleteSlots removes the rows of slots. The number of rows determines which rows expire, so it
// must be called by the entry that follows the last executed one.
func (t *Table) DeleteSlots(slots *slot.Set) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.settle()
	t.deleteSettled(func(r *Row) bool { return r.IsIn(slots) }) // later entries add no rows to the slots
	t.publishSize()
}

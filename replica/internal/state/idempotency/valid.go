package idempotency

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"math"
	"slices"

	"github.com/understudy-rpc/understudy/internal/slot"
)

// Valid is like Table.Valid, for both tables.
func (r *Records) Valid() error { return cmp.Or(r.calls.Valid(), r.tasks.Valid()) }

// Valid returns an error unless all that the table maintains incrementally agrees with its rows. It
// changes nothing, but reads every row under the table's lock, so only tests call it.
func (t *Table) Valid() error {
	t.mu.Lock()
	defer t.mu.Unlock()

	// The other checks rely on the blocks.
	if err := t.validBlocks(); err != nil {
		return err
	}
	return errors.Join(t.validCursors(), t.validTallies(), t.validQuota(), t.validCounts(), t.validIndex(),
		t.validPending(), t.validParked())
}

// validBlocks checks the order of the blocks, and what each says about its records.
func (t *Table) validBlocks() error {
	if t.hasEmptyBlocks || len(t.removed) > 0 {
		return errors.New("an edit was not followed by tidy")
	}

	next := t.lastBlock + 1
	oldestOnward := int64(math.MaxInt64)
	for _, b := range slices.Backward(t.blocks) {
		if b.number >= next || len(b.data) == 0 {
			return fmt.Errorf("block %d has %d bytes, and precedes block %d", b.number, len(b.data), next)
		}
		next = b.number

		offset := 0
		isAgedAtBoundary := b.aged == 0
		oldest := int64(math.MaxInt64)
		for r := range b.data.all {
			offset += len(r)
			isAgedAtBoundary = isAgedAtBoundary || b.aged == offset
			oldest = min(oldest, r.time())
		}
		oldestOnward = min(oldestOnward, oldest)

		switch {
		case !isAgedAtBoundary:
			return fmt.Errorf("block %d has %d aged bytes, but no record ends there", b.number, b.aged)
		case b.oldest > oldest || b.oldestOnward > oldestOnward: // an expiry would skip the block
			return fmt.Errorf("block %d has the times %d and %d, want at most %d and %d",
				b.number, b.oldest, b.oldestOnward, oldest, oldestOnward)
		}
	}
	return nil
}

// validCursors checks that no cursor has passed a record that its scan must still read.
func (t *Table) validCursors() error {
	for _, b := range t.blocks {
		if b.number < t.aged && b.aged < len(b.data) {
			return fmt.Errorf("the aged block %d has a young row", b.number)
		}

		for r := range b.data.all {
			switch {
			case b.number < t.trimmed && len(r.reply()) > 0:
				return fmt.Errorf("the trimmed block %d has a reply", b.number)
			case b.number < t.counts.sparedUpTo && !t.counts.spared[r.principal()]:
				return fmt.Errorf("the spared block %d has a row of principal %x", b.number, r.principal())
			}
		}
	}
	return nil
}

// validTallies checks the sums of the rows, and the sizes that readers see.
func (t *Table) validTallies() error {
	var settled, pending tally
	inSlot := map[slot.ID]tally{}
	for _, b := range t.blocks {
		for r := range b.data.all {
			settled.add(r.tally())
			addTally(inSlot, r.slot(), r.tally())
		}
	}
	for _, r := range t.pending {
		pending.add(r.tally())
	}

	all := settled
	all.add(pending)
	switch {
	case settled != t.settled || pending != t.pendingTally:
		return fmt.Errorf("the table counts %+v as settled and %+v as pending, want %+v and %+v",
			t.settled, t.pendingTally, settled, pending)
	case !maps.Equal(inSlot, t.inSlot):
		return fmt.Errorf("the slots count %v, want %v", t.inSlot, inSlot)
	case t.Cost() != all.cost() || int(t.heap.Load()) < all.heap():
		return fmt.Errorf("the published cost is %d and the heap size %d, want %d and at least %d",
			t.Cost(), t.heap.Load(), all.cost(), all.heap())
	}
	return nil
}

// validQuota checks that the principals are charged for exactly their rows that are not aged.
func (t *Table) validQuota() error {
	var allYoung tally
	young := map[uint64]tally{}
	charge := func(principal uint64, row tally) {
		allYoung.add(row)
		addTally(young, principal, row)
	}

	for _, b := range t.blocks {
		for r := range b.data[b.aged:].all {
			if !r.has(isImported) {
				charge(r.principal(), r.tally())
			}
		}
	}
	for _, r := range t.pending {
		if !r.imported {
			charge(r.principal, r.tally())
		}
	}

	if allYoung != t.allYoung || !maps.Equal(young, t.young) {
		return fmt.Errorf("the quota counts %+v as %v, want %+v as %v", t.allYoung, t.young, allYoung, young)
	}
	return nil
}

// validCounts checks the numbers of rows that decide which principals lose theirs.
func (t *Table) validCounts() error {
	rows := map[uint64]int{}
	for _, b := range t.blocks {
		for r := range b.data.all {
			rows[r.principal()]++
		}
	}
	principals := map[int]int{}
	for _, n := range rows {
		principals[n]++
	}

	c := &t.counts
	if !maps.Equal(rows, c.rows) || !maps.Equal(principals, c.principals) {
		return fmt.Errorf("the principals count %v as %v, want %v as %v", c.rows, c.principals, rows, principals)
	}
	for principal := range c.spared {
		if n := rows[principal]; n == 0 || n > c.mostSpared {
			return fmt.Errorf("the spared principal %x has %d rows, want 1 to %d", principal, n, c.mostSpared)
		}
	}
	return nil
}

// validIndex checks that the index has one entry for each settled row, and no other.
func (t *Table) validIndex() error {
	missing := map[entry]int{}
	for _, b := range t.blocks {
		for r := range b.data.all {
			addTo(missing, t.entryOf(r, b.number), 1)
		}
	}

	for hash := range t.index.first {
		for block := range t.index.blocks(hash) {
			addTo(missing, entry{hash, block}, -1)
		}
	}
	if len(missing) > 0 {
		return fmt.Errorf("the index lacks these entries, or has them in excess: %v", missing)
	}

	for hash, more := range t.index.more {
		if _, hasFirst := t.index.first[hash]; !hasFirst || len(more) == 0 {
			return fmt.Errorf("the index has the further blocks %v of hash %x, which no lookup reads", more, hash)
		}
	}
	return nil
}

// validPending checks the order of the pending rows, and that each key leads to its last one.
func (t *Table) validPending() error {
	byID := map[rowKey]*Row{}
	for i, r := range t.pending {
		if i > 0 && r.orderNum < t.pending[i-1].orderNum {
			return fmt.Errorf("the pending row of entry %d follows that of %d", r.orderNum, t.pending[i-1].orderNum)
		}
		byID[t.keyOf(r.id, r.slot)] = r
	}

	if !maps.Equal(byID, t.pendingByID) {
		return fmt.Errorf("the index of %d pending keys differs from the %d rows", len(t.pendingByID), len(t.pending))
	}
	return nil
}

func (t *Table) validParked() error {
	total := 0
	for principal, p := range t.parked {
		if p.count <= 0 {
			return fmt.Errorf("principal %x has %d parked calls", principal, p.count)
		}
		total += p.count
	}

	if total != t.totalParked {
		return fmt.Errorf("the table counts %d parked calls, want %d", t.totalParked, total)
	}
	return nil
}

package idempotency

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/format"
)

// Each new row applies these rules, with its own time as the clock. A pb.RecordExpiry waits for all
// earlier entries, and applies them too. They are part of the protocol, and package format has
// their constants.
//
//  1. Rows older than MaxRecordRetention expire.
//  2. If the primary has flagged the entry because the rows exceed their space, the oldest
//     MaxTrimmedRecords expire, unless they are young.
//  3. Above MaxRecords, the largest principals lose their oldest rows that are not young.
//  4. Above a cost of MaxRecordsSize, the oldest rows that are not young lose their replies.

// countTrimmed returns how many leading rows one step must expire, so that the old rows approach
// maxOld bytes and all rows maxSize.
func (t *Table) countTrimmed(now int64, maxOld, maxSize int) (rows int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.settle()
	t.age(now)

	size := t.Size()
	excess := max(size-t.youngSize()-maxOld, size-maxSize)
	for _, b := range t.blocks {
		for r := range b.data.all {
			if excess <= 0 || rows == t.stepRows || !r.isOlder(t.minAge, now) {
				return rows
			}
			excess -= t.sizeOf(r.tally())
			rows++
		}
	}
	return rows
}

// isDue reports whether a step may expire rows by age or by number, or drop replies.
func (t *Table) isDue(now int64) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.settle()
	if len(t.blocks) == 0 {
		return false
	}

	first := t.blocks[0].data.first()
	isTooLarge := t.settled.rows > t.maxRows || t.settled.cost() > t.maxCost
	return first.isOlder(format.MaxRecordRetention, now) || (isTooLarge && first.isOlder(t.minAge, now))
}

// expire applies the rules of a new row with the time now, each to at most t.stepRows rows. A step
// must count rows, because blocks and durations differ between replicas.
func (t *Table) expire(now int64, trim int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.settle()

	t.expireOldest(format.MaxRecordRetention, now, t.stepRows)
	t.expireOldest(t.minAge, now, trim)
	t.expireFromLargest(now, t.stepRows)
	t.dropReplies(now, t.stepRows)
	t.publishSize()
}

// expireOldest removes up to n leading rows that are older than age.
func (t *Table) expireOldest(age time.Duration, now int64, n int) {
	decide := func(r record) action {
		if n == 0 || !r.isOlder(age, now) {
			return stop
		}
		n--
		return remove
	}
	for len(t.blocks) > 0 && !t.edit(&t.blocks[0], decide) { // the block is empty now
		t.blocks = t.blocks[1:]
		t.hasEmptyBlocks = false
	}
	t.tidy()
}

// expireFromLargest reduces the principals with the most rows to a common level, at which all
// together have maxRows. It expires up to n of their oldest rows, but none that must be kept.
func (t *Table) expireFromLargest(now int64, n int) {
	if t.settled.rows <= t.maxRows {
		return
	}

	level := t.counts.level(t.maxRows)
	target := max(t.maxRows, t.settled.rows-n)
	decide := func(r record) action {
		if t.settled.rows > target && r.isOlder(t.minAge, now) && t.counts.rows[r.principal()] > level {
			return remove
		}
		return keep
	}

	// This can run after every few rows, so it must read neither the young rows nor, again and
	// again, those of quiet principals.
	blocks := t.blocksFrom(t.counts.firstUnspared(level))
	maySpare := true
	for i := range blocks {
		b := &blocks[i]
		if t.settled.rows <= target || !isOlder(b.oldestOnward, t.minAge, now) {
			break
		}
		if isOlder(b.oldest, t.minAge, now) {
			t.edit(b, decide)
		}
		maySpare = maySpare && b.number != t.lastBlock && t.counts.spare(b, level)
	}
	t.tidy()
}

// dropReplies discards up to n of the oldest replies, until the table fits its limit or the rest
// must be kept. A row keeps its key, so that a retry does not run the handler again.
func (t *Table) dropReplies(now int64, n int) {
	if t.settled.cost() <= t.maxCost {
		return
	}
	decide := func(r record) action {
		switch {
		case len(r.reply()) == 0:
			return keep
		case n == 0 || t.settled.cost() <= t.maxCost || !r.isOlder(t.minAge, now):
			return stop
		}
		n--
		return dropReply
	}
	blocks := t.blocksFrom(t.trimmed)
	for i := range blocks {
		t.trimmed = blocks[i].number
		if t.edit(&blocks[i], decide) {
			return
		}
	}
}

package idempotency

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
)

// Limits are the bytes that the young rows of a table may use.
type Limits struct {
	Size    int // in the measure of Table.Size
	Replies int // for their replies alone
}

// Admit checks, before the primary orders c, that the table has room for a row with c's idempotency
// key and reply. It returns an *admission.Error if the key is new and the principal's share is
// full. Only young rows count, which must be kept. Anonymous callers together may fill the table.
// now is the retention time in microseconds.
//
// A parked call waits for a side effect, and adds its row later. Such rows may exceed the limits by
// half. If they could fill the principal's share, Admit returns an admission.WaitError.
func (t *Table) Admit(c *Call, now int64, limits Limits) error {
	t.mu.Lock()
	defer t.mu.Unlock()

	t.settle()
	t.age(now)

	// A retry adds no row, and must get its stored reply even if the table is full.
	if t.lookUp(c) != nil {
		return nil
	}

	// Young rows cannot be expired, so only refusing new keys bounds them. A principal's share is
	// checked before the reply's size is known, and a reply can far exceed a small share. The hard
	// limit keeps many principals from overfilling the table in that way.
	usages := t.usagesOf(c.principal, limits)
	smallestRow := t.sizeOf(tally{rows: 1, packed: fixedSize})
	for _, u := range usages {
		total := u.Own + u.Others
		fitsShare := u.Fits(smallestRow) && total < hardLimit(u.Capacity)
		fitsAsAnonymous := c.principal == anonymous && total < u.Capacity
		if !fitsShare && !fitsAsAnonymous {
			return admission.Reject(admission.Keys, time.Second,
				"idempotency key quota exceeded: in the last %v the principal stored %d bytes and the group %d of %d; "+
					"retry later", t.minAge, u.Own, total, u.Capacity)
		}
	}

	// Parked calls add their rows later, and could then overfill the table for all principals. If
	// this principal has any, check again as if every parked call had stored the largest row.
	p := t.parked[c.principal]
	if p == nil {
		return nil
	}
	const maxRow = format.RecordOverhead + format.MaxRecordedReply
	for _, u := range usages {
		u.Capacity = hardLimit(u.Capacity)
		u.Own += p.count * maxRow
		u.Others += (t.totalParked - p.count) * maxRow
		if !u.Fits(maxRow) {
			return admission.WaitError{Freed: p.ended, Rejection: admission.Reject(admission.Keys, time.Second,
				"idempotency key quota exceeded: %d calls of the principal wait for side effects, and their replies "+
					"could fill its share; retry later", p.count)}
		}
	}
	return nil
}

func hardLimit(limit int) int { return limit / 2 * 3 }

// usagesOf returns how a principal sees each of the limits.
func (t *Table) usagesOf(principal uint64, limits Limits) [2]admission.Usage {
	own := t.young[principal]
	users := len(t.young)
	return [...]admission.Usage{
		{Capacity: limits.Size, Own: t.sizeOf(own), Others: t.keptSize() - t.sizeOf(own), Users: users},
		{Capacity: limits.Replies, Own: own.replies, Others: t.allYoung.replies - own.replies, Users: users},
	}
}

// keptSize returns the bytes that the table cannot free for a new record. Normally those are of the
// young rows, which are below the minimum age.
//
// The table for tasks frees no row early, so all of it counts. That includes the rows that a move
// of slots has imported, which youngSize omits. Each move would otherwise make room for a whole
// further table.
func (t *Table) keptSize() int {
	if t.isForTasks {
		return max(t.youngSize(), t.Size())
	}
	return t.youngSize()
}

// fullestShare returns the highest percentage of its share that a principal uses. At 100, Admit
// refuses the principal's new keys.
func (t *Table) fullestShare(limits Limits) (percent int) {
	t.mu.Lock()
	defer t.mu.Unlock()

	// Imported rows alone can fill the table.
	percent = int(100 * int64(t.keptSize()-t.youngSize()) / int64(max(limits.Size, 1)))
	for principal := range t.young {
		for _, u := range t.usagesOf(principal, limits) {
			share := u.Share()
			if principal == anonymous {
				share = max(share, u.Capacity-u.Others)
			}
			percent = max(percent, int(100*int64(u.Own)/int64(max(share, 1))))
		}
	}
	return percent
}

// charge adds rows to the quota of a principal. A negated tally removes them.
func (t *Table) charge(principal uint64, rows tally) {
	t.allYoung.add(rows)
	addTally(t.young, principal, rows)
}

// age removes the oldest settled rows from the quota, up to the first that is young.
func (t *Table) age(now int64) {
	blocks := t.blocksFrom(t.aged)
	for i := range blocks {
		b := &blocks[i]
		t.aged = b.number
		for r := range b.data[b.aged:].all {
			if !r.isOlder(t.minAge, now) {
				return
			}
			if !r.has(isImported) {
				t.charge(r.principal(), r.tally().negated())
			}
			b.aged += len(r)
		}
	}
}

// parkedCalls counts the calls of one principal between Park and Unpark.
type parkedCalls struct {
	count int
	ended chan struct{} // each Unpark wakes one receiver, and the last one wakes all
}

// Park reserves space for the row of a call that has begun to wait for a side effect.
func (t *Table) Park(c *Call) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.parked[c.principal] == nil {
		t.parked[c.principal] = &parkedCalls{ended: make(chan struct{})}
	}
	t.parked[c.principal].count++
	t.totalParked++
}

// Unpark undoes Park when the call has ended.
func (t *Table) Unpark(c *Call) {
	t.mu.Lock()
	defer t.mu.Unlock()
	p := t.parked[c.principal]
	t.totalParked--
	p.count--
	if p.count == 0 {
		close(p.ended)
		delete(t.parked, c.principal)
		return
	}

	// The space of one row is free, so wake one call that Admit has made wait, if there is any.
	select {
	case p.ended <- struct{}{}:
	default:
	}
}

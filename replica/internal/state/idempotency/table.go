// Package idempotency stores the replies of calls that carry an idempotency key.
//
// The table is replicated state, so a lookup must have the same result on every replica, although
// concurrent turns finish in a different order on each. Three rules ensure that:
//
//   - Calls with the same key never overlap. The executor locks [Call.LockKey].
//   - A row is visible at once, but takes part in expiry only in log order. A lookup of a row
//     that is old enough to be expired first waits for all earlier entries.
//   - Only the primary checks the quota, before it orders a call.
//
// Replies can differ between releases, so their sizes never decide whether a key is known. Rows are
// expired by age and number, from the largest principals first.
// The limit on bytes only drops the replies of old rows.
//
// All times are the executor's retention time, which no step of a wall clock can advance.
//
// # Terms
//
//   - A row is settled once all entries up to its own have been executed. Until then it is pending.
//   - A row is young for format.MinRecordRetention. It must be kept for that long, and counts
//     towards its principal's quota. To age a row is to remove it from the quota.
//   - A parked call waits for a side effect. It has been admitted, but has no row yet.
package idempotency

import (
	"cmp"
	"maps"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/orderstate"
	"github.com/understudy-rpc/understudy/replica/internal/admission"
	"github.com/understudy-rpc/understudy/replica/internal/quota"
)

// A Row records an executed call. It is immutable.
type Row struct {
	Call
	Reply   []byte // encoded by the executor
	Dropped bool   // the reply was too large or too old to keep

	orderNum orderstate.OrderNum // the entry that completed the call
	time     int64               // of the request, in microseconds of retention time
	trims    bool                // see quota.TrimRecords; it matters only until the row is settled
	imported bool                // from another group; it uses no quota, so that a move cannot block new calls
}

func (r *Row) size() int { return format.RecordOverhead + len(r.Reply) }

func (r *Row) isOlder(age time.Duration, now int64) bool { return now-r.time > age.Microseconds() }

// Log reports the progress of execution. All entries up to Executed have stored their rows.
type Log interface {
	Executed() orderstate.OrderNum
	// AwaitExecuted blocks until Executed reaches k or the replica stops executing.
	AwaitExecuted(k orderstate.OrderNum)
}

// Table maps idempotency keys to rows. It is safe for concurrent use.
type Table struct {
	log     Log
	limit   int // bytes
	maxRows int
	size    atomic.Int64 // bytes + pending

	mu      sync.Mutex // guards the fields below
	sharded bool
	byID    map[rowKey]*Row
	rows    []*Row // in log order
	settled int    // rows[:settled] take part in expiry; no row can be inserted among them
	bytes   int    // size of rows[:settled]
	pending int    // size of rows[settled:]
	trimmed int    // rows[:trimmed] have no replies

	// The quota covers rows[aged:], which are too young to be expired. It is not replicated.
	aged       int
	youngBytes int
	young      map[uint64]int // bytes by principal

	parked      map[uint64]*parkedCalls // by principal; not replicated
	totalParked int

	attempts map[Hash]int // the unary attempts in progress at this replica, by Call.id
}

// NewTable returns an empty table.
func NewTable(log Log) *Table {
	return &Table{log: log, limit: format.MaxRecordsSize, maxRows: format.MaxRecords,
		byID: map[rowKey]*Row{}, young: map[uint64]int{}, parked: map[uint64]*parkedCalls{}, attempts: map[Hash]int{}}
}

// Admit checks, before the primary orders c, that the table has room for a row with c's idempotency
// key and reply. It returns an *admission.Error if the key is new and the principal's share is
// full. Only young rows count: those within format.MinRecordRetention, which must be kept.
// Anonymous callers together may fill the table. now is the retention time in microseconds, and
// maxBytes may lower the limit.
//
// A parked call waits for a side effect, and adds its row later. Such rows may exceed the limit by
// half. If they could fill the principal's share, Admit returns an admission.WaitError.
func (t *Table) Admit(c *Call, now int64, maxBytes int) error {
	t.mu.Lock()
	defer t.mu.Unlock()

	// Stop counting the rows that are no longer young. t.aged is the index of the oldest that
	// counts. Stop at t.settled, because running turns may still insert rows from there on.
	t.settle()
	for t.aged < t.settled && t.rows[t.aged].isOlder(format.MinRecordRetention, now) {
		t.age()
	}

	// A retry adds no row, and must get its stored reply even if the table is full.
	if t.lookUp(c) != nil {
		return nil
	}

	// Young rows cannot be expired, so only refusing new keys bounds them. A principal's share is
	// checked before the reply's size is known, and a reply can far exceed a small share. The hard
	// limit keeps many principals from overfilling the table in that way.
	own := t.young[c.principal]
	limit := min(t.limit, maxBytes)
	hardLimit := limit / 2 * 3
	u := admission.Usage{Capacity: limit, Own: own, Others: t.youngBytes - own, Users: len(t.young)}
	fitsShare := u.Fits(format.RecordOverhead) && t.youngBytes < hardLimit
	fitsAsAnonymous := c.principal == anonymous && t.youngBytes < limit
	if !fitsShare && !fitsAsAnonymous {
		return admission.Reject(admission.Keys, time.Second,
			"idempotency key quota exceeded: in the last %v the principal stored %d bytes and the group %d of %d; "+
				"retry later", format.MinRecordRetention, own, t.youngBytes, limit)
	}

	// Parked calls add their rows later, and could then overfill the table for all principals. If
	// this principal has any, check again as if every parked call had stored the largest row.
	p := t.parked[c.principal]
	if p == nil {
		return nil
	}
	const maxRow = format.RecordOverhead + format.MaxRecordedReply
	u.Capacity = hardLimit
	u.Own = own + p.count*maxRow
	u.Others += (t.totalParked - p.count) * maxRow
	if u.Fits(maxRow) {
		return nil
	}
	return admission.WaitError{Freed: p.ended, Rejection: admission.Reject(admission.Keys, time.Second,
		"idempotency key quota exceeded: %d calls of the principal wait for side effects, and their replies "+
			"could fill its share; retry later", p.count)}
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

// Size estimates the heap bytes of the rows.
func (t *Table) Size() int { return int(t.size.Load()) }

func (t *Table) publishSize() { t.size.Store(int64(t.bytes + t.pending)) }

// Has reports whether a row has c's key.
func (t *Table) Has(c *Call) bool { return t.find(c) != nil }

// CountAttempt adds delta to the number of attempts in progress for a result of KeyOf.
func (t *Table) CountAttempt(id Hash, delta int) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.attempts[id] += delta
	if t.attempts[id] == 0 {
		delete(t.attempts, id)
	}
}

// Attempts returns the number of attempts in progress with c's key.
func (t *Table) Attempts(c *Call) int {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.attempts[c.id]
}

// Get returns the row with c's key as of entry o, or nil.
func (t *Table) Get(c *Call, o orderstate.OrderInfo) *Row {
	r := t.find(c)
	switch {
	case r == nil || r.isOlder(format.MaxRecordRetention, o.Time):
		// An expired row counts as missing, whether or not this replica has removed it yet.
		return nil
	case r.IsInAnySlot() && t.isAfter(r, o.OrderNum):
		// A move does not wait for the lock of the key, so a later entry may have imported the row
		// already. Other replicas would not find it at o.
		return nil
	case r.isOlder(format.MinRecordRetention, o.Time):
		// An earlier entry that is still running here may expire the row, so wait and look again.
		t.log.AwaitExecuted(o.OrderNum - 1)
		return t.find(c)
	}
	return r
}

func (t *Table) find(c *Call) *Row {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.settle()
	return t.lookUp(c)
}

// Put stores the reply of c. o has the time of the request and the number of the entry that
// completed it, which must not count as executed yet.
func (t *Table) Put(c *Call, o orderstate.OrderInfo, reply []byte) {
	r := &Row{Call: *c, Reply: reply, orderNum: o.OrderNum, time: o.Time,
		trims: quota.Flags(o.Quota)&quota.TrimRecords != 0}
	if len(reply) > format.MaxRecordedReply {
		r.Reply = nil
		r.Dropped = true
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.insert(t.positionOf(o.OrderNum), r)
}

// positionOf returns the index at which the rows of entry k, which is not executed, belong.
func (t *Table) positionOf(k orderstate.OrderNum) int {
	i, _ := slices.BinarySearchFunc(t.rows[t.settled:], k, func(r *Row, k orderstate.OrderNum) int {
		return cmp.Compare(r.orderNum, k)
	})
	return t.settled + i
}

func (t *Table) insert(i int, rows ...*Row) {
	t.rows = slices.Insert(t.rows, i, rows...)
	for _, r := range rows {
		t.byID[t.keyOf(&r.Call)] = r
		t.charge(r, 1)
		t.pending += r.size()
	}
	t.publishSize()
}

// charge adds r to the quota if sign is 1, and subtracts it if sign is -1.
func (t *Table) charge(r *Row, sign int) {
	if r.imported {
		return
	}
	t.youngBytes += sign * r.size()
	t.young[r.principal] += sign * r.size()
	if t.young[r.principal] == 0 {
		delete(t.young, r.principal)
	}
}

// settle performs the expiries that the rows of executed entries cause. The result depends only
// on those rows, and not on when it is called.
func (t *Table) settle() {
	executed := t.log.Executed()
	for t.settled < len(t.rows) && t.rows[t.settled].orderNum <= executed {
		// Settle the next row. Its time serves as the clock, so all replicas expire the same rows.
		now := t.rows[t.settled].time
		trims := t.rows[t.settled].trims
		t.bytes += t.rows[t.settled].size()
		t.pending -= t.rows[t.settled].size()
		t.settled++

		// Expire by age. These loops stop at the new row at the latest, whose age is 0.
		for t.rows[0].isOlder(format.MaxRecordRetention, now) {
			t.expireOldest()
		}

		// In a group at its state quota, the new row replaces a few that need not be kept.
		for n := 0; trims && n < format.MaxTrimmedRecords && t.rows[0].isOlder(format.MinRecordRetention, now); n++ {
			t.expireOldest()
		}

		// Expire by number. That reads all rows, so it happens only once per batch of new ones.
		if t.settled > t.maxRows && t.settled%max(t.maxRows/format.RecordExpiryBatches, 1) == 0 {
			t.expireFromLargest(now)
		}

		t.dropReplies(now)
		t.publishSize()
	}
}

// expireFromLargest reduces the principals with the most rows to a common level, at which all
// together have maxRows. It expires their oldest rows, but none that must be kept.
func (t *Table) expireFromLargest(now int64) {
	counts := map[uint64]int{}
	for _, r := range t.rows[:t.settled] {
		counts[r.principal]++
	}

	// Divide maxRows equally. A principal that needs less leaves the rest to the larger ones.
	level := 0
	left := t.maxRows
	for i, n := range slices.Sorted(maps.Values(counts)) {
		level = left / (len(counts) - i)
		if n > level {
			break
		}
		left -= n
	}

	excess := t.settled - t.maxRows // level is rounded down, to 0 if there are many principals
	t.deleteSettled(func(r *Row) bool {
		expire := excess > 0 && r.isOlder(format.MinRecordRetention, now) && counts[r.principal] > level
		if expire {
			counts[r.principal]--
			excess--
		}
		return expire
	})
}

// deleteSettled removes the settled rows that match. It asks about the oldest first.
func (t *Table) deleteSettled(match func(*Row) bool) {
	// Each of these indexes into t.rows moves down by one for each deleted row before it.
	settled := t.settled
	aged := t.aged
	trimmed := t.trimmed
	for i, r := range t.rows[:settled] {
		if !match(r) {
			continue
		}

		if t.byID[t.keyOf(&r.Call)] == r { // otherwise the key expired and was used again
			delete(t.byID, t.keyOf(&r.Call))
		}
		t.settled--
		t.bytes -= r.size()
		if i < trimmed {
			t.trimmed--
		}
		if i < aged {
			t.aged--
		} else {
			t.charge(r, -1) // the row still counted towards the quota
		}
		t.rows[i] = nil
	}
	t.rows = slices.DeleteFunc(t.rows, func(r *Row) bool { return r == nil })
}

// dropReplies discards the oldest replies until the table fits its limit or the rest must be kept.
func (t *Table) dropReplies(now int64) {
	for ; t.bytes > t.limit && t.trimmed < t.settled; t.trimmed++ {
		r := t.rows[t.trimmed]
		if len(r.Reply) == 0 {
			continue
		}
		if !r.isOlder(format.MinRecordRetention, now) {
			return
		}

		// Release the row's quota first, while it still has the size that was charged.
		for t.aged <= t.trimmed {
			t.age()
		}

		// Rows are immutable, so a copy replaces r. It keeps the key, so that a retry does not run
		// the handler again.
		marker := *r
		marker.Reply = nil
		marker.Dropped = true
		t.rows[t.trimmed] = &marker
		t.bytes -= len(r.Reply)
		if t.byID[t.keyOf(&r.Call)] == r {
			t.byID[t.keyOf(&r.Call)] = &marker
		}
	}
}

// expireOldest removes the first row, which must be settled.
func (t *Table) expireOldest() {
	if t.aged == 0 { // the row still counts towards the quota
		t.age()
	}

	r := t.rows[0]
	if t.byID[t.keyOf(&r.Call)] == r { // otherwise the key expired and was used again
		delete(t.byID, t.keyOf(&r.Call))
	}

	t.rows[0] = nil
	t.rows = t.rows[1:]
	t.settled--
	t.aged--
	t.bytes -= r.size()
	t.trimmed = max(t.trimmed-1, 0)
}

// age removes the oldest row from the quota.
func (t *Table) age() {
	t.charge(t.rows[t.aged], -1)
	t.aged++
}

// Rows returns the contents of the table, oldest first. No turn may be running.
func (t *Table) Rows() []*Row {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.settle()
	return slices.Clone(t.rows)
}

// Restore replaces the contents of the table with the result of Rows.
func (t *Table) Restore(rows []*Row) {
	t.mu.Lock()
	defer t.mu.Unlock()
	clear(t.byID)
	clear(t.young)
	t.rows = nil
	t.trimmed = 0
	t.aged = 0
	t.youngBytes = 0
	t.bytes = 0
	t.pending = 0
	t.insert(0, rows...)
	t.settled = len(rows)
	t.bytes = t.pending
	t.pending = 0
}

// Package quota decides which calls may grow the replicated state.
//
// The state quota limits the estimated heap size of a group's tables, indexes, timers, outbox and
// idempotency records. It stops new work. Work that was accepted often has to grow the state before
// it frees any: a job is leased before it is deleted. Such calls use the reserve, the space above
// the quota. The closer a call is to finishing work, the more of the reserve its [Class] may use.
// Producers therefore cannot take the space that leases need, nor leases that of acknowledgements.
//
// Replicas cannot apply these limits on their own: concurrent handlers commit in a different order
// on each, and quotas and indexes may differ. So the primary measures, and logs what it decides:
//
//   - The [Flags] of an entry include an allowance, the bytes that its call may add without asking.
//   - A call that adds more sends a [Request] to the primary, and receives the decision like the
//     result of a side effect. The primary reserves what it grants.
//
// A stream cannot wait for a decision, so its turns get larger allowances, which the primary
// counts. Grants and those allowances end at 23/16 of the quota, and the allowances of all other
// open calls add up to less than 1/16. The state thus stays within the 1.5 quotas that a replica
// may restore.
package quota

import (
	"math"
	"sync/atomic"
)

// Usage is what the primary measures. Sizes are in bytes.
type Usage struct {
	Quota    int
	Size     int // of the state, including Records
	Records  int // the idempotency records
	Reserved int // granted to other calls, and not committed yet
	Expected int // the growth that is expected from the calls in progress; at least Reserved
	Streams  int // the allowances of the open turns of streams, most of which they will not use
	Indexes  int // the most that one table has; allowances omit them, so each counts like another row
}

// A Call describes a call that the primary is about to order.
type Call struct {
	Expected int      // its growth, in bytes
	Open     int      // the number of calls in progress
	History  *History // of its method
}

// A Request asks for the space that a call's buffered writes need.
type Request struct {
	Class  Class
	Growth int // in bytes, including index entries
	Outbox int // the part of Growth that consists of one-way calls
}

// Grants reports whether the state may grow by r.
func (u Usage) Grants(r Request) bool {
	excess := u.Size + u.Reserved - u.Quota
	switch {
	case r.Growth <= 0:
		return true
	case excess+u.Streams+r.Growth > Finish.reserve(u.Quota):
		return false
	case r.Class == Add && excess >= 0:
		return false
	case excess+r.Growth <= r.Class.reserve(u.Quota):
		return true
	}
	// A fan-out may be larger than the quota, because its one-way calls leave the state again. It
	// needs a state that is at most half full, so that it does not take the space of a backlog.
	return excess <= -u.Quota/2 && excess+r.Growth-r.Outbox <= 0 && excess+r.Growth <= u.Quota/32*fanOutReserve
}

// Decide returns the flags for a call that can send a Request.
//
// What a call writes after a side effect is not known when the side effect starts. So that few
// calls then lack space, the side effects of a method that has needed some stop early. Those of a
// large call stop too while the calls in progress alone could fill a sixteenth of the quota.
func (u Usage) Decide(c Call) Flags {
	f := u.commonFlags()
	excess := u.Size + u.Expected - u.Quota
	isBurst := c.Expected > smallGrowth && u.Expected >= u.Quota/16 && excess >= u.Quota/16
	if isBurst || c.History.stopsEffects(excess, u.Quota) {
		f |= FinishOnly
	}
	if f&Exceeded != 0 {
		return f.withAllowance(0)
	}
	// The sum of 1/(n + n²/1024) over all n is less than 8.
	n := int64(c.Open + 1)
	return f.withAllowance(int(int64(u.Quota/128/(1+u.Indexes)) / (n + n*n/1024)))
}

// minStreamAllowance is enough for a few small rows.
const minStreamAllowance = 1 << 10

// DecideStream returns the flags for a turn of a stream that is expected to add the given bytes.
// The caller must add allowed to Streams until the turn ends.
//
// The handler cannot wait for a decision, so the allowance must be large, and yet leave space for
// the turns that overlap it: one turn gets half of the free space, and the others far less.
func (u Usage) DecideStream(expected int) (f Flags, allowed int) {
	f = u.commonFlags()
	if u.Quota == math.MaxInt {
		return f, 0
	}
	excess := u.Size + u.Reserved - u.Quota
	class := Add
	switch {
	case Lease.isNearlyFull(excess, u.Quota):
		class = Finish
	case Update.isNearlyFull(excess, u.Quota):
		class = Lease
	case f&Exceeded != 0:
		class = Update
	}
	free := max(class.reserve(u.Quota)-excess, -excess) - u.Streams // the sum overflows for a huge quota
	share := free / 2
	if u.Streams > free/4 {
		share = free / 32
	}
	copies := 1 + u.Indexes
	bytes := max(share/copies, 3*expected, minStreamAllowance)
	f = f.withStreamClass(class).withAllowance(min(bytes, free/copies, maxAllowance))
	return f, f.Allowance() * copies
}

func (u Usage) commonFlags() (f Flags) {
	if u.Records > u.RecordLimit() {
		f |= TrimRecords
	}
	if u.Size+u.Expected >= u.Quota {
		f |= Exceeded
	}
	return f
}

// RecordLimit returns the bytes that idempotency records may use. No call can delete them, so they
// must not fill the quota, nor the part of the reserve that finishes work. They can exceed the
// limit by half.
func (u Usage) RecordLimit() int {
	free := u.Quota - (u.Size - u.Records)
	if free >= u.Quota/4 {
		return u.Quota / 4
	}
	return min(max((free+Accepted.reserve(u.Quota))/3*2, u.Quota/32), u.Quota/4)
}

// MayRestore reports whether a replica with the given quota may load a state of the given size. The
// margin admits the snapshot of a group that has used its reserve.
func MayRestore(size, quota int) bool { return size-quota <= quota/2 }

// IsNearlyFull reports whether operators must be warned: at 80 % of the quota.
func IsNearlyFull(size, quota int) bool { return size >= quota-quota/5 }

// History predicts the growth that a method's calls cause. It is not replicated, and no limit
// depends on it. The zero value has observed no call. It is safe for concurrent use, but may then
// lose an observation.
type History struct {
	calls   atomic.Int64 // up to window
	mean    atomic.Int64
	late    atomic.Int32 // 1 + the class of the latest Request after a side effect; 0 if there was none
	waiting atomic.Int32 // see CountWaiting
}

// window is about the number of calls that the mean covers.
const window = 32

// Observe records a call that was not refused.
func (h *History) Observe(growth int) {
	n := h.calls.Load()
	if n < window {
		n++
		h.calls.Store(n)
	}
	if step := (int64(growth) - h.mean.Load()) / n; step != 0 {
		h.mean.Add(step)
	}
}

// Expect returns the expected growth of a call: the recent mean, but at least its request's size.
func (h *History) Expect(requestBytes int) int { return max(int(h.mean.Load()), requestBytes) }

// ObserveLate records a Request after a side effect. c is the class of the call's writes.
func (h *History) ObserveLate(c Class) { h.late.Store(int32(c) + 1) }

// CountWaiting adds n to the number of calls that wait for space after a side effect.
func (h *History) CountWaiting(n int) { h.waiting.Add(int32(n)) }

// HasWaiting reports whether a call waits for space after a side effect.
func (h *History) HasWaiting() bool { return h.waiting.Load() > 0 }

func (h *History) stopsEffects(excess, quota int) bool {
	class := Class(h.late.Load() - 1)
	switch {
	case h.HasWaiting():
		return true
	case class < Add:
		return false
	case class < Accepted:
		return excess >= class.reserve(quota)
	}
	return class.isNearlyFull(excess, quota)
}

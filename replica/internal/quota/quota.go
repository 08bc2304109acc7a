// Package quota decides which calls may grow the replicated state.
//
// The state quota limits the estimated heap size of a group's tables, indexes, timers, outbox and
// idempotency records. Replicas cannot apply it on their own: concurrent handlers commit in a
// different order on each, and limits and indexes may differ. So the primary measures, and records
// its decision as [Flags] in each log entry. Whether a call is refused then depends only on these
// flags and on the call's own writes, which are the same on every replica.
//
// A call cannot be refused once it has started a side effect or nested call. The reserve, a further
// eighth of the quota, is for such calls, and for cleanup: calls that delete a row but also write.
// What a call writes after its side effects can only be estimated. If the estimates were so low
// that the state exceeds the quota by twice the reserve, the primary delays the remaining calls,
// except those whose keys another call needs.
package quota

import (
	"sync/atomic"

	"github.com/understudy-rpc/understudy/internal/tables"
)

// Flags is the primary's decision for one log entry. The zero value allows everything.
type Flags uint8

// The values are part of the protocol.
const (
	// Exceeded refuses a call that grows the state, unless it is cleanup.
	Exceeded Flags = 1 << iota
	// NoEffects refuses a call at its first side effect, unless it is cleanup.
	NoEffects
	// NoReserve removes the exceptions for cleanup.
	NoReserve
	// TrimRecords makes the call's idempotency record replace some that need no longer be kept.
	TrimRecords
)

// maxCleanupGrowth is how many bytes a call that counts as cleanup may add. It is part of the
// protocol.
const maxCleanupGrowth = 4 << 10

// Usage is what the primary measures, in bytes.
type Usage struct {
	Quota    int
	Size     int // of the state, including Records
	Records  int // the idempotency records
	Expected int // the growth that is expected from the calls in progress
	Call     int // the growth that is expected from the new call
}

// Decide returns the flags for a call of a method with the given history, which may be nil.
//
// Methods that grow the state after their side effects get half of the reserve. The side effects of
// other methods continue, because they may be part of a deletion. Those of a large call stop too
// while the calls in progress alone could fill that half.
func (u Usage) Decide(h *History) (f Flags) {
	if u.Records > RecordLimit(u.Quota) {
		f |= TrimRecords
	}
	excess := u.Size + u.Expected - u.Quota
	reserve := u.Quota / 8
	if excess < 0 {
		return f
	}
	isBurst := u.Call > maxCleanupGrowth && u.Expected >= reserve/2
	if excess >= reserve/2 && (isBurst || h != nil && h.growsAfterEffects.Load()) {
		f |= NoEffects
	}
	if excess >= reserve {
		f |= NoReserve
	}
	return f | Exceeded
}

// DelaysResult reports whether a call that was ordered with f must wait for space before it
// receives the result of a side effect. h is the history of its method.
func (u Usage) DelaysResult(f Flags, h *History) bool {
	const cannotGrow = NoEffects | NoReserve
	return u.Size-u.Quota >= u.Quota/4 && h.growsAfterEffects.Load() && f&cannotGrow != cannotGrow
}

// RecordLimit returns the part of a quota that idempotency records may use. No call can delete
// them, so they must not fill it.
func RecordLimit(quota int) int { return quota / 4 }

// MayRestore reports whether a replica with the given quota may load a state of the given size. The
// margin admits the snapshot of a group that has used its reserve.
func MayRestore(size, quota int) bool { return size-quota <= quota/2 }

// IsNearlyFull reports whether operators must be warned: at 80 % of the quota.
func IsNearlyFull(size, quota int) bool { return size >= quota-quota/5 }

// AllowsCommit reports whether a call without side effects may commit writes with the delta d.
func (f Flags) AllowsCommit(d tables.Delta) bool {
	return f&Exceeded == 0 || d.Growth <= 0 || f.isCleanup(d)
}

// AllowsEffect reports whether a call whose writes so far have the delta d may start its first
// side effect.
func (f Flags) AllowsEffect(d tables.Delta) bool {
	return f.AllowsCommit(d) && (f&NoEffects == 0 || f.isCleanup(d))
}

func (f Flags) isCleanup(d tables.Delta) bool {
	return f&NoReserve == 0 && d.Deletes && d.Growth <= maxCleanupGrowth
}

// History predicts the growth that a method's calls cause. It is not replicated. The zero value has
// observed no call. It is safe for concurrent use, but may then lose an observation.
type History struct {
	calls             atomic.Int64 // up to window
	mean              atomic.Int64
	growsAfterEffects atomic.Bool
}

// window is about the number of calls that the mean covers.
const window = 32

// Observe records a call that was not refused.
func (h *History) Observe(growth int, hadEffects bool) {
	n := h.calls.Load()
	if n < window {
		n++
		h.calls.Store(n)
	}
	if step := (int64(growth) - h.mean.Load()) / n; step != 0 {
		h.mean.Add(step)
	}
	if hadEffects && growth > 0 {
		h.growsAfterEffects.Store(true)
	}
}

// Expect returns the expected growth of a call: the recent mean, but at least its request's size.
func (h *History) Expect(requestBytes int) int { return max(int(h.mean.Load()), requestBytes) }

package timers

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/slot"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A lease is a TTL, or a timer that is declared as one. Its holder cannot renew it during an
// outage, a time in which the group cannot write its row. After an outage, the primary therefore
// extends a due lease to the end of a grace period instead of firing it.

const (
	// minGracePeriod exceeds the interval at which a client reconnects. The maximum is
	// tables.MaxTerm.
	minGracePeriod = 1500 * time.Millisecond
	// maxExtensions keeps frequent outages from extending a lease indefinitely. The row has the
	// count, so it survives failovers and moves.
	maxExtensions = 3
)

// Extension returns the time to which to extend a lease that is due at nowUs, or 0 if it must fire.
// The last outage has ended at outageEndUs.
func Extension(lease *pb.Timer, outageEndUs, nowUs int64) (dueUs int64) {
	term := time.Duration(lease.GetTermMs()) * time.Millisecond
	if term == 0 || lease.GetExtensions() >= maxExtensions {
		return 0
	}
	if lease.GetExtensions() == 0 && lease.GetDueUs()-term.Microseconds() >= outageEndUs {
		return 0 // it has had its whole term since then
	}
	dueUs = min(outageEndUs, nowUs) + max(term, minGracePeriod).Microseconds()
	if dueUs <= nowUs {
		return 0
	}
	return dueUs
}

// Extend updates a lease with a result of Extension.
func Extend(lease *pb.Timer, dueUs int64) {
	lease.DueUs = dueUs
	lease.Extensions++
}

// A Sample is what a primary knows at one time about its ability to write.
type Sample struct {
	NowUs     int64    // the group's time
	Writable  bool     // it accepts writes, and may reply to them
	Paused    bool     // a handover or a snapshot delays all writes
	Last      uint64   // the last entry of its log
	Committed uint64   // the last entry that replies may depend on
	Blocked   slot.Set // the slots that it does not own, or has locked for a move
}

// Outages finds the outages of one epoch in a series of samples. The time before the epoch is an
// outage, and so is a time without samples: the process was paused, or the group's time has
// stepped. Outages is not safe for concurrent use.
type Outages struct {
	timeoutUs int64

	last   Sample
	isIdle bool // no sample is expected
	isDown bool
	endUs  int64

	awaited   uint64 // an entry that must commit within the timeout
	awaitedUs int64  // when it was the last one

	slotEndUs map[slot.ID]int64 // when each slot stopped being blocked
}

// NewOutages returns the Outages of an epoch that begins at nowUs. It tolerates delays of samples
// and commits up to timeout.
func NewOutages(nowUs int64, timeout time.Duration) *Outages {
	return &Outages{timeoutUs: timeout.Microseconds(), last: Sample{NowUs: nowUs}, isDown: true, endUs: nowUs,
		awaitedUs: nowUs, slotEndUs: map[slot.ID]int64{}}
}

// Observe adds a sample.
func (o *Outages) Observe(s Sample) {
	if o.isIdle || s.Committed >= o.awaited && !s.Paused {
		o.awaited = s.Last
		o.awaitedUs = s.NowUs
	}
	o.isDown = !s.Writable || s.NowUs-o.awaitedUs > o.timeoutUs
	if o.isDown || o.isOverdue(s.NowUs) {
		o.endUs = s.NowUs
	}
	if s.Blocked != o.last.Blocked {
		for id := range o.last.Blocked.All() {
			if !s.Blocked.Has(id) {
				o.slotEndUs[id] = s.NowUs
			}
		}
	}
	o.last = s
	o.isIdle = false
}

// Idle announces that the next sample may come at any time, because no timer is pending.
func (o *Outages) Idle() { o.isIdle = true }

func (o *Outages) isOverdue(nowUs int64) bool { return !o.isIdle && nowUs-o.last.NowUs > o.timeoutUs }

// IsDown reports whether the whole group was in an outage at the last sample.
func (o *Outages) IsDown() bool { return o.isDown }

// End returns when the group's last outage has ended, or nowUs if no sample shows that it has.
func (o *Outages) End(nowUs int64) (endUs int64) {
	if o.isDown || o.isOverdue(nowUs) {
		return nowUs
	}
	return o.endUs
}

// SlotEnd is like End for the outages that affect only some slots. It returns 0 if there was none.
func (o *Outages) SlotEnd(id slot.ID, nowUs int64) (endUs int64) {
	if o.last.Blocked.Has(id) {
		return nowUs
	}
	return o.slotEndUs[id]
}

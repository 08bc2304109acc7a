package timers

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Two things can take time from the holder of a lease:
//
//   - In an outage, the group cannot write the lease's row, so the holder cannot renew it. The
//     lease does not end during the outage, or during the grace period that follows it.
//   - In a step, the group's time advances although no time elapses. The lease ends later by
//     that step.
//
// The primary applies both once the lease is due: it extends the lease instead of firing it.

const (
	// minGracePeriod exceeds the interval at which a client reconnects.
	minGracePeriod = 1500 * time.Millisecond
	maxGracePeriod = tables.MaxTerm
	// maxExtensions keeps frequent outages from extending a lease indefinitely. The row has the
	// count, so it survives failovers and moves.
	maxExtensions = 3
)

type (
	// An Outage is one that has ended.
	Outage = pb.OutageHistory_Outage
	// A Step is a step forward of the group's time.
	Step = pb.OutageHistory_Step
)

// HasGraceLeft reports whether an outage can still extend a lease. One that was set for a past time
// has no holder that could renew it.
func HasGraceLeft(lease *pb.Timer) bool {
	return lease.GetTermMs() > 0 && lease.GetExtensions() < maxExtensions
}

// Extension returns the time to which to extend a lease that is due at nowUs, or 0 if it must fire.
// onlySteps reports that no grace period contributes to that time. steps must be in order.
// A grace period that is over before the lease is due does not count.
func Extension(lease *pb.Timer, outages []*Outage, steps []*Step, nowUs int64) (dueUs int64, onlySteps bool) {
	// Shift the whole term by the steps since the lease was set, so that it keeps its length.
	setUs := afterSteps(lease.GetSetUs(), steps)
	termEndUs := lease.GetDueUs() + setUs - lease.GetSetUs()

	dueUs = termEndUs
	for _, outage := range outages {
		// An outage takes nothing from a lease that is set afterwards. If such leases waited too,
		// the rows of a cache would accumulate for the whole grace period.
		if HasGraceLeft(lease) && setUs <= outage.GetEndUs() {
			dueUs = max(dueUs, outage.GetEndUs()+gracePeriod(lease, outage).Microseconds())
		}
	}

	if dueUs <= nowUs {
		return 0, false
	}
	return dueUs, dueUs == termEndUs
}

// afterSteps adds to a past time the steps that have followed it. A time that a step has skipped,
// which a lease from another shard can have, becomes the end of that step.
func afterSteps(timeUs int64, steps []*Step) int64 {
	for _, step := range steps {
		if timeUs < step.GetToUs() {
			timeUs += step.GetToUs() - max(step.GetFromUs(), timeUs)
		}
	}
	return timeUs
}

// gracePeriod returns for how long after an outage a lease does not end.
func gracePeriod(lease *pb.Timer, outage *Outage) time.Duration {
	period := time.Duration(outage.GetLengthUs()) * time.Microsecond
	if outage.LengthUs == nil {
		// The time may also have stepped by an unknown amount. A whole term covers any step.
		period = time.Duration(lease.GetTermMs()) * time.Millisecond
	}
	return min(max(period, minGracePeriod), maxGracePeriod)
}

// Extend updates a lease at nowUs with the results of Extension, which wake carries.
func Extend(lease *pb.Timer, wake *pb.Wake, nowUs int64) {
	lease.SetUs = nowUs
	lease.DueUs = wake.GetExtendToUs()
	if !wake.GetOnlySteps() {
		lease.Extensions++
	}
}

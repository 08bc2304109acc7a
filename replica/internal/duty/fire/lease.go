package fire

import (
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica/internal/core/member"
	"github.com/understudy-rpc/understudy/replica/internal/locks"
	"github.com/understudy-rpc/understudy/replica/internal/timers"
)

// A lease has two sources of outages. The member knows those of the group and its slots. The lock
// table knows the delays of calls whose keys cover the lease, any of which may be its renewal.

// maxRenewalWait limits how long a due lease waits for a delayed call before it uses a grace
// period. Otherwise a caller that keeps asking for a stuck key could keep the leases under its
// other keys forever.
const maxRenewalWait = 30 * time.Second

// decideLease sets the extension in wake, if the lease needs one, and returns timers.Done. Any
// other outcome means that an outage continues, in which an extension would use up a grace period.
func (s *scheduler) decideLease(
	wake *pb.Wake, row tables.Row, lease *pb.Timer, outages *timers.Outages, nowUs int64,
) timers.Outcome {
	ended, isDown := outages.Of(row)
	if isDown {
		return timers.Retry
	}

	delays := s.delaysOf(row)
	if isRenewalDelayed(lease, delays, nowUs) {
		return timers.KeysHeld
	}
	for _, d := range delays {
		if d.Length > 0 {
			// The call that has ended the delay has set its own lease afterwards. The margin keeps
			// that order although the two times come from different clocks.
			endUs := nowUs - (d.Age - d.Length + time.Millisecond).Microseconds()
			ended = append(ended, &timers.Outage{EndUs: endUs, LengthUs: new(d.Length.Microseconds())})
		} else if blocksRenewal(d, lease, nowUs) {
			// The lease has waited for maxRenewalWait, but its holder still cannot renew it.
			ended = append(ended, &timers.Outage{EndUs: nowUs, LengthUs: new(d.Age.Microseconds())})
		}
	}

	wake.ExtendToUs, wake.OnlySteps = timers.Extension(lease, ended, outages.History().GetSteps(), nowUs)
	return timers.Done
}

// awaitRenewals waits until no delayed call may renew a due lease, or until the epoch ends. It does
// not queue for the keys of those calls, because that would block all later calls for them.
func (s *scheduler) awaitRenewals(row tables.Row, lease *pb.Timer) {
	began := time.Now()
	beganUs := s.pr.Progress().NowUs
	for isRenewalDelayed(lease, s.delaysOf(row), beganUs+time.Since(began).Microseconds()) {
		select {
		case <-time.After(member.PollInterval):
		case <-s.pr.Ctx.Done():
			return
		}
	}
}

func (s *scheduler) delaysOf(row tables.Row) []locks.Delay {
	_, key := tables.TimerOf(row.Table, row.Key)
	return s.pr.Member().Executor.App().Locks().Delays(key)
}

// isRenewalDelayed reports whether a lease must wait for one of the delays.
func isRenewalDelayed(lease *pb.Timer, delays []locks.Delay, nowUs int64) bool {
	overdueUs := nowUs - lease.GetDueUs()
	if !timers.HasGraceLeft(lease) || overdueUs >= maxRenewalWait.Microseconds() {
		return false
	}
	return slices.ContainsFunc(delays, func(d locks.Delay) bool { return blocksRenewal(d, lease, nowUs) })
}

// blocksRenewal reports whether d continues, and began before the lease was due. If later delays
// counted, the leases under a busy key would always find one.
func blocksRenewal(d locks.Delay, lease *pb.Timer, nowUs int64) bool {
	return d.Length == 0 && nowUs-d.Age.Microseconds() < lease.GetDueUs()
}

// Package timers decides which timer fires next, which lease gets a grace period, and what becomes
// of a timer that has failed. The timers themselves are rows; see package tables.
//
// A lease is a TTL, or a timer that is declared as one, which a client keeps renewing. It must not
// end because of an outage, in which the group cannot write, or because of a step, in which the
// group's time jumps forward. [Outages] finds both, and [Extension] computes the later due time.
//
// In the [Queue], a lane holds the due timers with the same keys, and a pool limits how many lanes
// of one declaration run at once. Names that end in Us are in microseconds.
package timers

import (
	"github.com/understudy-rpc/understudy/internal/format"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Fail updates a timer whose handler has failed at nowUs. It keeps only the status code, because
// the text of an error may differ between releases.
func Fail(t *pb.Timer, code uint32, nowUs int64, mayRetry bool) {
	delay := min(format.MinTimerDelay<<min(t.GetAttempts(), format.MaxTimerAttempts), format.MaxTimerDelay)
	t.Attempts = t.GetAttempts() + 1
	t.Code = code
	t.SetUs = nowUs
	t.DueUs = nowUs
	t.Dead = !mayRetry || t.GetAttempts() >= format.MaxTimerAttempts
	if !t.GetDead() {
		t.DueUs += delay.Microseconds()
	}
}

// Postpone updates a timer that the state quota has refused at nowUs. That uses no attempt.
func Postpone(t *pb.Timer, nowUs int64) {
	t.SetUs = nowUs
	t.DueUs = nowUs + format.TimerQuotaDelay.Microseconds()
}

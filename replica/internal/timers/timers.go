// Package timers decides which timer fires next, which lease gets a grace period, and what becomes
// of a timer that has failed. The timers themselves are rows; see package tables.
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

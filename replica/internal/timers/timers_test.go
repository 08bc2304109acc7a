package timers

import (
	"testing"
	"time"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

func TestTimerIsADeadLetterAfterTwentyAttempts(t *testing.T) {
	timer := new(pb.Timer)
	for !timer.GetDead() {
		Fail(timer, 5, timer.GetDueUs(), true)
	}
	want := (1<<12-1)*time.Second + 7*time.Hour
	if timer.GetAttempts() != 20 || timer.GetCode() != 5 || timer.GetDueUs() != want.Microseconds() {
		t.Errorf("got %v, want 20 attempts within %v", timer, want)
	}
}

package retry

import (
	"testing"
	"time"

	"google.golang.org/grpc/codes"
)

func TestOnlyFailureWithoutEffectIsTemporary(t *testing.T) {
	for _, c := range []struct {
		code                 codes.Code
		rolledBack, rejected bool
	}{
		{codes.OK, false, false},
		{codes.InvalidArgument, false, false},
		{codes.Unknown, false, true},
		{codes.PermissionDenied, false, true},
		{codes.FailedPrecondition, false, true},
		{codes.Unauthenticated, true, true},
		{codes.Unimplemented, true, true},
		{codes.Unavailable, true, true},
	} {
		for e, want := range map[Evidence]bool{Executed: false, RolledBack: c.rolledBack, Rejected: c.rejected} {
			if got := IsTemporary(c.code, e); got != want {
				t.Errorf("IsTemporary(%v, %d) = %t", c.code, e, got)
			}
		}
	}
}

func TestBackoffGrowsAndEndsAtTheTimeout(t *testing.T) {
	var b Backoff
	var last time.Duration
	for delay, ok := b.Next(); ok; delay, ok = b.Next() {
		if delay < max(last, minDelay) || delay > maxDelay {
			t.Fatalf("delay %v follows %v", delay, last)
		}
		b += Backoff(delay)
		last = delay
	}
	if over := time.Duration(b) - Timeout; over < 0 || over >= maxDelay || last != maxDelay {
		t.Errorf("the delays add up to %v, and the last is %v", time.Duration(b), last)
	}
}

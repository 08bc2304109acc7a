package logs

import (
	"strconv"
	"testing"
	"time"
)

func TestRateLimitFollowsTheCallersClock(t *testing.T) {
	t.Parallel()
	const burst = 2
	var r rateLimiter
	for i, want := range []struct {
		at         time.Duration
		suppressed int
		ok         bool
	}{
		{0, 0, true},
		{0, 0, true},
		{0, 0, false},
		{time.Second - time.Microsecond, 0, false},
		{time.Second, 2, true},
		{time.Second, 0, false},
		{time.Hour, 1, true},
		{time.Hour, 0, true},
		{time.Hour, 0, false},
	} {
		suppressed, ok := r.allow(limitKey{msg: "event"}, burst, want.at)
		if suppressed != want.suppressed || ok != want.ok {
			t.Errorf("record %d: allow() = %d, %t; want %+v", i, suppressed, ok, want)
		}
	}
}

func TestOnlyIdleLimitsAreDiscarded(t *testing.T) {
	t.Parallel()
	var r rateLimiter
	for i := range maxIdleLimits - 1 {
		r.allow(limitKey{source: strconv.Itoa(i)}, 1, 0)
	}
	busy := limitKey{source: "busy"}
	r.allow(busy, 1, time.Second)

	r.allow(limitKey{source: "new"}, 1, time.Second)
	if _, ok := r.allow(busy, 1, time.Second); ok || len(r.limits) != 2 {
		t.Errorf("allow() = %t with %d limits, want false with 2", ok, len(r.limits))
	}
}

package election

import (
	"context"
	"errors"
	"slices"
	"testing"
	"testing/synctest"
	"time"
)

// member is one that answers after a while, or never.
type fakeMember struct {
	after   time.Duration // below 0: never
	outcome attemptOutcome
}

var errAttempt = errors.New("not that")

// askAll asks members in turn, the last one again and again, and says how many were asked, and how
// long it took.
func runHedge(
	t *testing.T, limit time.Duration, members ...fakeMember,
) (resp attemptOutcome, counts attemptCounts, took time.Duration, err error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	start, next := time.Now(), make(chan fakeMember, 1000)
	for _, m := range members {
		next <- m
	}
	request := func(ctx context.Context) (attemptOutcome, error) {
		m := members[len(members)-1]
		select {
		case m = <-next:
		default:
		}
		if m.after < 0 {
			<-ctx.Done()
			return attemptInconclusive, ctx.Err()
		}
		select {
		case <-time.After(m.after):
		case <-ctx.Done():
			return attemptInconclusive, ctx.Err()
		}
		if m.outcome == attemptSucceeded {
			return attemptSucceeded, nil
		}
		return m.outcome, errAttempt
	}
	resp, counts, err = hedge(ctx, request, func(v attemptOutcome, _ error) attemptOutcome { return v })
	return resp, counts, time.Since(start), err
}

// TestAsk: a member that hangs costs one wait, a store that is slow is waited for, and isn't asked
// much more often by that; what fails at once fails at once. Pauses are jittered by a fifth.
func TestHedge(t *testing.T) {
	t.Parallel()
	never, quick := fakeMember{after: -1}, fakeMember{after: time.Millisecond}
	for _, test := range []struct {
		name    string
		limit   time.Duration
		members []fakeMember
		resp    attemptOutcome
		begun   int
		took    time.Duration
	}{
		{"at once", time.Second, []fakeMember{quick}, attemptSucceeded, 1, time.Millisecond},
		{"one hangs", time.Second, []fakeMember{never, quick}, attemptSucceeded, 3, hedgeDelay + time.Millisecond},
		{"two hang", time.Second, []fakeMember{never, never, quick}, attemptSucceeded, 3, hedgeDelay + time.Millisecond},
		{"slow", 2 * time.Second, []fakeMember{{after: 900 * time.Millisecond}}, attemptSucceeded, 5, 900 * time.Millisecond},
		{"slow, one hangs", 2 * time.Second, []fakeMember{never, {after: 900 * time.Millisecond}}, attemptSucceeded, 5, time.Second},
		{"all hang", time.Second, []fakeMember{never}, attemptInconclusive, 5, time.Second},
		{"all hang for long", time.Minute, append(slices.Repeat([]fakeMember{never}, 9), quick), attemptSucceeded, 10,
			5501 * time.Millisecond},
		{"refused", time.Second, []fakeMember{{time.Millisecond, attemptInconclusive}}, attemptInconclusive, 1, time.Millisecond},
		{"final", time.Second, []fakeMember{{time.Millisecond, attemptRejected}}, attemptRejected, 1, time.Millisecond},
		{"one hangs, then final", 2 * time.Second, []fakeMember{never, {time.Millisecond, attemptRejected}}, attemptRejected, 3,
			201 * time.Millisecond},
		{"late, and it was it", time.Second, []fakeMember{{after: 150 * time.Millisecond}, {time.Millisecond, attemptRejected}},
			attemptSucceeded, 3, 150 * time.Millisecond},
		{"one hangs, one is gone", time.Second, []fakeMember{never, {time.Millisecond, attemptInconclusive}, quick}, attemptSucceeded, 3,
			101 * time.Millisecond},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				resp, counts, took, err := runHedge(t, test.limit, test.members...)
				if resp != test.resp || (err == nil) != (resp == attemptSucceeded) {
					t.Errorf("answer %v, %v", resp, err)
				}
				jitter := test.took / 5
				if counts.started != test.begun || took < test.took-jitter || took > test.took+jitter {
					t.Errorf("%d requests in %v, want %d in %v", counts.started, took, test.begun, test.took)
				}
			})
		})
	}
}

func TestHedgeWaitsForSlowStoreUntilDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		if _, _, took, err := runHedge(t, time.Minute, fakeMember{after: 2 * attemptTimeout}); err != nil || took != 2*attemptTimeout {
			t.Errorf("after %v: %v", took, err)
		}
	})
}

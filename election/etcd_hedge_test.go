package election

import (
	"context"
	"errors"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// fakeMember is an etcd member that responds after a delay.
type fakeMember struct {
	after   time.Duration // negative: never responds
	outcome attemptOutcome
}

var errAttempt = errors.New("attempt failed")

// runHedge runs hedge against the members in order. The last member serves all remaining attempts.
func runHedge(
	t *testing.T, latency *latencyEstimate, limit time.Duration, members ...fakeMember,
) (resp attemptOutcome, counts attemptCounts, took time.Duration, err error) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	defer cancel()
	start := time.Now()
	next := make(chan fakeMember, 1000)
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
	classify := func(v attemptOutcome, _ error) attemptOutcome { return v }
	resp, counts, err = hedge(ctx, latency, alwaysHedge, request, classify)
	return resp, counts, time.Since(start), err
}

// A hung member costs one hedge delay, a slow store receives few extra attempts, and an immediate
// failure is returned immediately. Delays have 20% jitter.
func TestHedge(t *testing.T) {
	t.Parallel()
	never := fakeMember{after: -1}
	quick := fakeMember{after: time.Millisecond}
	for _, test := range []struct {
		name    string
		limit   time.Duration
		members []fakeMember
		resp    attemptOutcome
		started int
		took    time.Duration
	}{
		{"immediate success", time.Second, []fakeMember{quick}, attemptSucceeded, 1, time.Millisecond},
		{"one hangs", time.Second, []fakeMember{never, quick}, attemptSucceeded, 3, hedgeDelay + time.Millisecond},
		{"two hang", time.Second, []fakeMember{never, never, quick}, attemptSucceeded, 3,
			hedgeDelay + time.Millisecond},
		{"slow", 2 * time.Second, []fakeMember{{after: 900 * time.Millisecond}}, attemptSucceeded, 7,
			900 * time.Millisecond},
		{"slow, one hangs", 2 * time.Second, []fakeMember{never, {after: 900 * time.Millisecond}}, attemptSucceeded, 7,
			time.Second},
		{"all hang", time.Second, []fakeMember{never}, attemptInconclusive, 7, time.Second},
		{"prolonged hang", time.Minute, append(slices.Repeat([]fakeMember{never}, 15), quick), attemptSucceeded, 17,
			5501 * time.Millisecond},
		{"connection refused", time.Second, []fakeMember{{time.Millisecond, attemptInconclusive}}, attemptInconclusive,
			1, time.Millisecond},
		{"rejected", time.Second, []fakeMember{{time.Millisecond, attemptRejected}}, attemptRejected, 1,
			time.Millisecond},
		{"one hangs, one rejects", 2 * time.Second, []fakeMember{never, {time.Millisecond, attemptRejected}},
			attemptRejected, 3, 201 * time.Millisecond},
		{"success after rejection", time.Second,
			[]fakeMember{{after: 150 * time.Millisecond}, {time.Millisecond, attemptRejected}},
			attemptSucceeded, 3, 150 * time.Millisecond},
		{"one hangs, one is down", time.Second, []fakeMember{never, {time.Millisecond, attemptInconclusive}, quick},
			attemptSucceeded, 3, 101 * time.Millisecond},
	} {
		t.Run(test.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				resp, counts, took, err := runHedge(t, new(latencyEstimate), test.limit, test.members...)
				if resp != test.resp || (err == nil) != (resp == attemptSucceeded) {
					t.Errorf("unexpected outcome %v, error %v", resp, err)
				}
				jitter := test.took / 5
				if counts.started != test.started || took < test.took-jitter || took > test.took+jitter {
					t.Errorf("sent %d requests in %v, want %d in %v", counts.started, took, test.started, test.took)
				}
			})
		})
	}
}

func TestHedgeWaitsForSlowStoreUntilDeadline(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, _, took, err := runHedge(t, new(latencyEstimate), time.Minute, fakeMember{after: 2 * attemptTimeout})
		if err != nil || took != 2*attemptTimeout {
			t.Errorf("hedge returned after %v with error %v, want the first attempt to succeed", took, err)
		}
	})
}

// A transaction has a known outcome only if every attempt was rejected.
func TestHedgeAwaitsAllRejectionsFromSlowStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, latency := range []time.Duration{150 * time.Millisecond, 700 * time.Millisecond} {
			_, counts, _, _ := runHedge(t, new(latencyEstimate), time.Minute, fakeMember{latency, attemptRejected})
			if counts.rejected != counts.started {
				t.Errorf("at a latency of %v: %+v, want all attempts rejected", latency, counts)
			}
		}
	})
}

// Hedges must not multiply the load on an etcd that is slow because it is overloaded.
func TestHedgeAdaptsToSlowStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var latency latencyEstimate
		for i := range 10 {
			_, counts, _, _ := runHedge(t, &latency, time.Minute, fakeMember{after: 900 * time.Millisecond})
			if i >= 4 && counts.started != 1 {
				t.Errorf("request %d to a slow store made %d attempts, want 1", i, counts.started)
			}
		}
		never := fakeMember{after: -1}
		quick := fakeMember{after: time.Millisecond}
		for i, limit := range []time.Duration{3 * time.Second, 2 * hedgeDelay} { // the first hedge finds a fast member
			if _, _, _, err := runHedge(t, &latency, limit, never, quick); err != nil {
				t.Errorf("request %d to a fast store with a hung member: %v", i, err)
			}
		}
	})
}

// A member often hangs just after etcd was slow, and a renewal has little more than a second.
func TestHedgeAvoidsHungMemberAfterSlowPeriod(t *testing.T) {
	for _, test := range []struct {
		slowRequests  int
		limit, within time.Duration
	}{{1, time.Minute, 3 * hedgeDelay}, {10, time.Second, time.Second / 2}} {
		synctest.Test(t, func(t *testing.T) {
			var latency latencyEstimate
			for range test.slowRequests {
				latency.observe(4 * time.Second)
			}
			never := fakeMember{after: -1}
			quick := fakeMember{after: time.Millisecond}
			if _, _, took, err := runHedge(t, &latency, test.limit, never, quick); err != nil || took > test.within {
				t.Errorf("%+v: hedge returned after %v with error %v", test, took, err)
			}
		})
	}
}

// Concurrent requests share the client's round-robin, so they decide which member the next attempt
// reaches. Here they send the whole first hedge to the hung member, and the first attempt of every
// later hedge too. A renewal must still succeed before its lease expires.
func TestHedgeAvoidsHungMemberAmongConcurrentRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithTimeout(t.Context(), DefaultTTL*2/3)
		defer cancel()

		var (
			mu          sync.Mutex
			lastAttempt time.Time
		)
		start := time.Now()
		reachesHungMember := func() bool {
			mu.Lock()
			defer mu.Unlock()

			beforeSecondHedge := time.Since(start) < 2*hedgeDelay
			firstOfHedge := time.Now().After(lastAttempt)
			lastAttempt = time.Now()
			return beforeSecondHedge || firstOfHedge
		}

		_, err := hedgeIdempotent(ctx, new(etcd), func(ctx context.Context) (struct{}, error) {
			if reachesHungMember() {
				<-ctx.Done()
			}
			return struct{}{}, ctx.Err()
		})

		took := time.Since(start)
		if err != nil || took > 4*hedgeDelay {
			t.Errorf("hedge returned after %v with error %v, want the second hedge to succeed", took, err)
		}
	})
}

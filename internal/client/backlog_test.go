package client

import (
	"testing"
	"testing/synctest"
	"time"
)

func TestBacklogAdmitsOnlyBursts(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBacklog()
		for range 2 {
			for began := time.Now(); time.Since(began) < 2*maxBurst; time.Sleep(burstGap / 2) {
				if got, want := b.join(), time.Since(began) < maxBurst; got != want {
					t.Errorf("after %v of rejections: join() = %v", time.Since(began), got)
				}
			}
			time.Sleep(burstGap)
		}
	})
}

func TestBacklogRetriesFollowCompletions(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const calls, pushback = 20, time.Second
		b := newBacklog()
		results := make(chan bool, calls)
		for range calls {
			b.join()
			go func() { results <- b.wait(t.Context(), nil, time.Hour, pushback) }()
		}
		want := func(when string, n int, retry bool) {
			t.Helper()
			synctest.Wait()
			if len(results) != n {
				t.Errorf("%s: %d waits have ended, want %d", when, len(results), n)
			}
			for range len(results) {
				if got := <-results; got != retry {
					t.Errorf("%s: wait() = %v", when, got)
				}
			}
		}
		want("at first", 0, true)
		for range 4 {
			b.recordSuccess()
		}
		want("after four completions", 5, true)
		time.Sleep(2 * pushback)
		want("after two pushbacks", 2, true)
		time.Sleep(backlogStallTimeout - 2*pushback)
		want("without completions", calls-7, false)
	})
}

package frontend

import (
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/replica/internal/work"
)

type callFunc func()

func (f callFunc) serve() time.Duration { f(); return 0 }

func (callFunc) slack(time.Duration, time.Time) time.Duration { return 0 }

// batchTrace records calls as dots, and batches as brackets.
type batchTrace struct {
	mu     sync.Mutex
	events string
}

func (b *batchTrace) record(event string) string {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.events += event
	return b.events
}

func (b *batchTrace) Cork()   { b.record("[") }
func (b *batchTrace) Uncork() { b.record("]") }

func (b *batchTrace) serve() time.Duration { b.record("."); return 0 }

func (*batchTrace) slack(time.Duration, time.Time) time.Duration { return 0 }

func (b *batchTrace) want(t *testing.T, events string) {
	t.Helper()
	synctest.Wait()
	if got := b.record(""); got != events {
		t.Errorf("events = %s, want %s", got, events)
	}
}

// warmRunner returns a runner that has observed only fast calls.
func warmRunner(t *testing.T) (*batchRunner, *batchTrace) {
	trace := new(batchTrace)
	r := newBatchRunner(trace)
	t.Cleanup(r.close)
	warm(r)
	return r, trace
}

// warm serves as many fast calls as a runner needs before it tries a batch.
func warm(r *batchRunner) {
	for range minFastCalls {
		r.add([]batchedCall{callFunc(func() {})})
	}
	synctest.Wait()
}

func TestFastCallsRunInBatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, trace := warmRunner(t)
		r.add(slices.Repeat([]batchedCall{trace}, maxBatch+2))
		trace.want(t, "["+strings.Repeat(".", maxBatch)+"][..]")
	})
}

func TestStalledCallEndsItsBatch(t *testing.T) {
	for name, stall := range map[string]func(*testing.T){
		"blocked": func(t *testing.T) { <-t.Context().Done() },
		"Goexit":  func(*testing.T) { runtime.Goexit() },
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r, trace := warmRunner(t)
				stalled := callFunc(func() { stall(t) })
				r.add([]batchedCall{trace, stalled, stalled, trace})
				r.add([]batchedCall{trace})
				time.Sleep(2 * stallInterval)
				trace.want(t, "[.]..")
				r.add([]batchedCall{stalled, trace}) // now runs concurrently
				trace.want(t, "[.]...")
			})
		})
	}
}

func TestBatchesBackOffAfterStall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, trace := warmRunner(t)
		r.add([]batchedCall{callFunc(runtime.Goexit), trace})
		time.Sleep(2*stallInterval + stallBackoff - time.Nanosecond)
		warm(r)
		r.add([]batchedCall{trace, trace})
		trace.want(t, "[]...")
		time.Sleep(time.Nanosecond)
		r.add([]batchedCall{trace, trace})
		trace.want(t, "[]...[..]")
	})
}

func TestOccasionalStallDoesNotEndBatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, trace := warmRunner(t)
		r.add(slices.Repeat([]batchedCall{callFunc(func() {})}, goodRun))
		want := strings.Repeat("[]", goodRun/maxBatch)
		trace.want(t, want)
		r.add([]batchedCall{callFunc(runtime.Goexit), trace, trace})
		time.Sleep(2 * stallInterval)
		trace.want(t, want+"[][..]")
	})
}

func TestSlowCallsEndBatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, trace := warmRunner(t)
		slow := callFunc(func() { time.Sleep(2 * work.SlowJob) })
		r.add(append(slices.Repeat([]batchedCall{slow}, maxBatch-1), trace))
		time.Sleep(2 * stallBackoff)
		trace.want(t, "[].")
		r.add(slices.Repeat([]batchedCall{slow}, 2*minFastCalls))
		time.Sleep(2 * stallBackoff)
		r.add([]batchedCall{trace, trace})
		trace.want(t, "[]...")
	})
}

func TestFastCallsContinueInANewBatchAfterTheTimeLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, trace := warmRunner(t)
		fast := callFunc(func() { time.Sleep(work.SlowJob * 7 / 10) })
		r.add(slices.Repeat([]batchedCall{fast}, maxBatch))

		time.Sleep(3 * time.Millisecond)
		trace.want(t, "[][")
		time.Sleep(stallBackoff)
		trace.want(t, "[][][]")
	})
}

// Under load, some concurrent calls wait long for a processor. That must not prevent batches, which
// would reduce the load.
func TestDelayedCallsDoNotPreventBatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		trace := new(batchTrace)
		r := newBatchRunner(trace)
		defer r.close()
		for range minFastCalls {
			r.add([]batchedCall{callFunc(func() { time.Sleep(5 * stallInterval) })})
			r.add([]batchedCall{callFunc(func() {})})
			time.Sleep(10 * stallInterval)
		}
		r.add([]batchedCall{trace, trace})
		trace.want(t, "[..]")
	})
}

// contendedCall spends all of its time waiting for its keys.
type contendedCall time.Duration

func (d contendedCall) serve() time.Duration {
	time.Sleep(time.Duration(d))
	return time.Duration(d)
}

func (contendedCall) slack(time.Duration, time.Time) time.Duration { return 0 }

// Concurrent calls for the same keys wait for each other, which must not keep them out of batches.
func TestContendedCallsCountAsFast(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newBatchRunner(new(batchTrace))
		defer r.close()
		for i := range 64 {
			r.add([]batchedCall{contendedCall(time.Duration(i+1) * time.Millisecond)})
		}
		time.Sleep(time.Second)
		if r.fastCalls.Load() < minFastCalls {
			t.Error("the runner predicts slow calls")
		}
	})
}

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

type taskFunc func()

func (f taskFunc) serve() time.Duration { f(); return 0 }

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
		r.add([]task{taskFunc(func() {})})
	}
	synctest.Wait()
}

func TestFastCallsRunInBatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, trace := warmRunner(t)
		r.add(slices.Repeat([]task{trace}, maxBatch+2))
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
				stalled := taskFunc(func() { stall(t) })
				r.add([]task{trace, stalled, stalled, trace})
				r.add([]task{trace})
				time.Sleep(2 * stallInterval)
				trace.want(t, "[.]..")
				r.add([]task{stalled, trace}) // now runs concurrently
				trace.want(t, "[.]...")
			})
		})
	}
}

func TestBatchesBackOffAfterStall(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, trace := warmRunner(t)
		r.add([]task{taskFunc(runtime.Goexit), trace})
		time.Sleep(2*stallInterval + stallBackoff - time.Nanosecond)
		warm(r)
		r.add([]task{trace, trace})
		trace.want(t, "[]...")
		time.Sleep(time.Nanosecond)
		r.add([]task{trace, trace})
		trace.want(t, "[]...[..]")
	})
}

func TestOccasionalStallDoesNotEndBatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, trace := warmRunner(t)
		r.add(slices.Repeat([]task{taskFunc(func() {})}, goodRun))
		want := strings.Repeat("[]", goodRun/maxBatch)
		trace.want(t, want)
		r.add([]task{taskFunc(runtime.Goexit), trace, trace})
		time.Sleep(2 * stallInterval)
		trace.want(t, want+"[][..]")
	})
}

func TestSlowCallsEndBatches(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, trace := warmRunner(t)
		slow := taskFunc(func() { time.Sleep(2 * work.SlowTask) })
		r.add(append(slices.Repeat([]task{slow}, maxBatch-1), trace))
		time.Sleep(2 * stallBackoff)
		trace.want(t, "[].")
		r.add(slices.Repeat([]task{slow}, 2*minFastCalls))
		time.Sleep(2 * stallBackoff)
		r.add([]task{trace, trace})
		trace.want(t, "[]...")
	})
}

func TestFastCallsContinueInANewBatchAfterTheTimeLimit(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, trace := warmRunner(t)
		fast := taskFunc(func() { time.Sleep(work.SlowTask * 7 / 10) })
		r.add(slices.Repeat([]task{fast}, maxBatch))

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
			r.add([]task{taskFunc(func() { time.Sleep(5 * stallInterval) })})
			r.add([]task{taskFunc(func() {})})
			time.Sleep(10 * stallInterval)
		}
		r.add([]task{trace, trace})
		trace.want(t, "[..]")
	})
}

// contendedTask spends all of its time waiting for its keys.
type contendedTask time.Duration

func (d contendedTask) serve() time.Duration {
	time.Sleep(time.Duration(d))
	return time.Duration(d)
}

// Concurrent calls for the same keys wait for each other, which must not keep them out of batches.
func TestContendedCallsCountAsFast(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newBatchRunner(new(batchTrace))
		defer r.close()
		for i := range 64 {
			r.add([]task{contendedTask(time.Duration(i+1) * time.Millisecond)})
		}
		time.Sleep(time.Second)
		if r.fastCalls.Load() < minFastCalls {
			t.Error("the runner predicts slow calls")
		}
	})
}

// Package toolchain checks that the race detector can run the tests in fake time.
package toolchain

import (
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// A timer that is already due runs on the thread that sets or reads it. Before Go 1.27, all timers
// of a bubble share one context of the race detector, and two threads corrupt it. Other tests then
// crash rarely, and far from the cause (https://go.dev/issue/78156).
//
// If this test crashes, run the race detector with the Makefile's TOOLCHAIN.
func TestRaceDetectorSurvivesParallelTimersInABubble(t *testing.T) {
	const (
		bubbles    = 200
		goroutines = 4
		timers     = 500
	)
	var fired atomic.Int64
	setTimers := func() {
		for range timers {
			done := make(chan struct{})
			time.AfterFunc(0, func() {
				fired.Add(1)
				close(done)
			})
			<-done
		}
	}
	for range bubbles {
		synctest.Test(t, func(*testing.T) {
			var wg sync.WaitGroup
			for range goroutines {
				wg.Go(setTimers)
			}
			wg.Wait()
		})
	}
	if got, want := fired.Load(), int64(bubbles*goroutines*timers); got != want {
		t.Errorf("%d timers fired, want %d", got, want)
	}
}

package executor

import (
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
)

// A goroutine from a go statement may call understudy.Go just as its handler returns.
func TestSpawnWhileTheHandlerEnds(t *testing.T) {
	for range 2000 {
		var g goroutines
		var hasEnded atomic.Bool
		g.spawn(nil, nil, func() {
			runtime.Gosched()
			hasEnded.Store(true)
		})

		var late sync.WaitGroup
		late.Go(func() {
			for range 10 {
				runtime.Gosched()
				g.spawn(nil, nil, func() {})
			}
		})
		g.awaitSpawned()

		if !hasEnded.Load() {
			t.Fatal("the handler has not waited for its goroutine")
		}
		late.Wait()
	}
}

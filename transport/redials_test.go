package transport

import (
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"
)

// Waiting connections dial once the first succeeds or times out. Expired entries block no dial and
// are removed.
func TestRedialsAreCoalesced(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var r redials
		var mu sync.Mutex // guards dialled
		var dialled []string
		lose := func(addr string, names ...string) {
			for _, name := range names {
				r.handleDisconnect(addr, func() {
					mu.Lock()
					defer mu.Unlock()
					dialled = append(dialled, name)
				})
			}
		}
		expect := func(want ...string) {
			t.Helper()
			synctest.Wait()
			mu.Lock()
			defer mu.Unlock()
			if !slices.Equal(dialled, want) {
				t.Errorf("dialed = %v, want %v", dialled, want)
			}
			dialled = nil
		}
		lose("x", "a", "b", "c")
		lose("y", "d")
		expect("a", "d")
		r.handleConnect("x")
		expect("b", "c")
		lose("x", "a", "b")
		expect("a")
		time.Sleep(redialTimeout)
		expect("b")
		lose("x", "c", "a")
		expect("c")
		time.Sleep(redialTimeout)
		expect("a")
		for i := range 10 {
			lose(fmt.Sprint(i), "a")
			time.Sleep(redialTimeout)
		}
		if len(r.pending) != 1 {
			t.Errorf("got %d pending addresses, want 1", len(r.pending))
		}
	})
}

package locks

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"
)

func TestBackoffSucceedsAlthoughSlowCallsOverlap(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		table := New(Config{})
		began := time.Now()
		for i := range 60 { // one starts each second, and takes three
			go func() {
				time.Sleep(time.Duration(i) * time.Second)
				r := &Request{Keys: []string{fmt.Sprint(i)}}
				_ = table.Acquire(t.Context(), r)
				time.Sleep(3 * time.Second)
				table.Free(r)
			}()
		}
		synctest.Wait()
		var b Backoff
		all := new(Request)
		for b.Acquire(t.Context(), table, all) != nil {
			time.Sleep(100 * time.Millisecond)
		}
		if held, _ := table.Len(); held != 1 || time.Since(began) > 30*time.Second {
			t.Errorf("acquired all keys after %v, with %d holders", time.Since(began), held)
		}
		table.Free(all)
		time.Sleep(2 * time.Minute)
	})
}

// A Backoff withdraws, so a call that waits only for it is not part of a deadlock.
func TestBackoffIsNoBlocker(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		table := New(Config{})
		holder := &Request{Keys: []string{"a"}}
		callback := &Request{Keys: []string{"b"}}
		_ = table.Acquire(t.Context(), holder)
		go func() { _ = new(Backoff).Acquire(t.Context(), table, new(Request)) }()
		synctest.Wait()
		if table.AcquireFunc(callback, func() {}) || len(table.Blockers(callback)) > 0 {
			t.Error("the call must wait for the Backoff, but not for the holder")
		}
		time.Sleep(time.Second)
		checkHolders(t, table, holder, callback)
	})
}

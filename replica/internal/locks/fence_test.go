package locks

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/understudy-rpc/understudy/internal/slot"
)

// startFence requests a fence for the slots of keys. The channel receives its lift function.
func startFence(ctx context.Context, table *Table, keys ...string) chan func() {
	set := new(slot.Set)
	granted := make(chan func(), 1)
	for _, key := range keys {
		set.Add(slot.Of(key))
	}
	go func() {
		if lift, err := table.Fence(ctx, set); err == nil {
			granted <- lift
		}
	}()
	synctest.Wait()
	return granted
}

func TestFenceDelaysOnlyItsSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := New(Config{})
		acquire := func(keys ...string) *Request {
			r := &Request{Keys: keys}
			table.AcquireFunc(r, func() {})
			return r
		}
		holder := acquire("a/1", "a/2")
		first := startFence(t.Context(), table, "a")
		overlapping := startFence(t.Context(), table, "a", "c")
		late := acquire("a/3")
		other := acquire("b")
		(<-startFence(t.Context(), table, "d"))()
		if len(first) > 0 || late.state == holding || other.state != holding {
			t.Fatal("the fence must wait for the holder, and delay only its own slot")
		}
		table.Release(holder)
		lift := <-first
		synctest.Wait()
		if len(overlapping) > 0 {
			t.Fatal("overlapping fences are held at once")
		}
		lift()
		(<-overlapping)()
		if late.state != holding {
			t.Fatal("the waiter did not resume")
		}

		table.Release(other)
		startFence(t.Context(), table, "a")
		keyless := acquire()
		table.Release(late)
		if keyless.state == holding {
			t.Fatal("a keyless request passed a fence")
		}
	})
}

func TestCanceledFenceResumesWaiters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := New(Config{})
		waiter := &Request{Keys: []string{"a/2"}}
		table.TryAcquire(&Request{Keys: []string{"a/1"}})
		ctx, cancel := context.WithCancel(t.Context())
		startFence(ctx, table, "a")
		table.AcquireFunc(waiter, func() {})
		cancel()
		synctest.Wait()
		if waiter.state != holding {
			t.Error("the waiter did not resume")
		}
	})
}

package locks

import (
	"context"
	"testing"
	"testing/synctest"

	"github.com/understudy-rpc/understudy/internal/slot"
)

// startSlotLock requests a slot lock for the slots of keys. The channel receives its unlock
// function.
func startSlotLock(ctx context.Context, table *Table, keys ...string) chan func() {
	set := new(slot.Set)
	granted := make(chan func(), 1)
	for _, key := range keys {
		set.Add(slot.Of(key))
	}
	go func() {
		if unlock, err := table.LockSlots(ctx, set); err == nil {
			granted <- unlock
		}
	}()
	synctest.Wait()
	return granted
}

func TestSlotLockDelaysOnlyItsSlots(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := New(Config{})
		acquire := func(keys ...string) *Request {
			r := &Request{Keys: keys}
			table.AcquireFunc(r, func() {})
			return r
		}
		holder := acquire("a/1", "a/2")
		first := startSlotLock(t.Context(), table, "a")
		overlapping := startSlotLock(t.Context(), table, "a", "c")
		late := acquire("a/3")
		other := acquire("b")
		(<-startSlotLock(t.Context(), table, "d"))()
		if len(first) > 0 || late.state == holding || other.state != holding {
			t.Fatal("the slot lock must wait for the holder, and delay only its own slot")
		}
		table.Free(holder)
		unlock := <-first
		synctest.Wait()
		if len(overlapping) > 0 {
			t.Fatal("overlapping slot locks are held at once")
		}
		unlock()
		(<-overlapping)()
		if late.state != holding {
			t.Fatal("the waiter did not resume")
		}

		table.Free(other)
		startSlotLock(t.Context(), table, "a")
		keyless := acquire()
		table.Free(late)
		if keyless.state == holding {
			t.Fatal("a keyless request passed a slot lock")
		}
	})
}

func TestCanceledSlotLockResumesWaiters(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		table := New(Config{})
		waiter := &Request{Keys: []string{"a/2"}}
		table.TryAcquire(&Request{Keys: []string{"a/1"}})
		ctx, cancel := context.WithCancel(t.Context())
		startSlotLock(ctx, table, "a")
		table.AcquireFunc(waiter, func() {})
		cancel()
		synctest.Wait()
		if waiter.state != holding {
			t.Error("the waiter did not resume")
		}
	})
}

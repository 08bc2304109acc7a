package locks

import (
	"context"
	"slices"

	"github.com/understudy-rpc/understudy/internal/slot"
)

// slotLock keeps requests from acquiring the keys of some slots.
type slotLock struct {
	slots   *slot.Set
	holders int           // the covered requests that still hold their keys
	granted chan struct{} // closed when no such request or earlier overlapping slot lock remains
	held    bool
}

// covers reports whether r may access the locked slots. In a sharded service the first key
// determines the slot of a call.
func (f *slotLock) covers(r *Request) bool {
	return len(r.Keys) == 0 || f.slots.Has(slot.Of(r.Keys[0]))
}

// LockSlots waits for exclusive access to slots: until no request holds a key in them, and no
// keyless request holds all keys. Such requests wait from now until unlock is called or LockSlots
// fails. Requests for other slots are not delayed. If ctx ends first, LockSlots returns ctx.Err().
func (t *Table) LockSlots(ctx context.Context, slots *slot.Set) (unlock func(), err error) {
	f := &slotLock{slots: slots, granted: make(chan struct{})}
	t.mu.Lock()
	t.s.addSlotLock(f)
	t.mu.Unlock()
	unlock = func() {
		t.mu.Lock()
		defer t.dispatchAndUnlock()
		t.s.removeSlotLock(f)
	}
	select {
	case <-f.granted:
		return unlock, nil
	case <-ctx.Done():
		unlock()
		return nil, ctx.Err()
	}
}

// LockedSlots returns the slots whose requests a call of LockSlots delays.
func (t *Table) LockedSlots() (locked slot.Set) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for _, f := range t.s.slotLocks {
		for i := range locked {
			locked[i] |= f.slots[i]
		}
	}
	return locked
}

// addSlotLock queues f, and counts the holders that it must wait for. A holder with several keys
// counts once, because it frees them together.
func (s *scheduler) addSlotLock(f *slotLock) {
	counted := map[*Request]bool{}
	for _, r := range s.holdersWithin("") {
		if f.covers(r) {
			counted[r] = true
		}
	}
	f.holders = len(counted)
	s.slotLocks = append(s.slotLocks, f)
	s.grantSlotLocks()
}

func (s *scheduler) removeSlotLock(f *slotLock) {
	s.slotLocks = slices.DeleteFunc(s.slotLocks, func(other *slotLock) bool { return other == f })
	s.grantSlotLocks()
	s.candidates = append(s.candidates, s.root.waitersWithin...)
}

// leaveSlotLocks records that r has freed its keys.
func (s *scheduler) leaveSlotLocks(r *Request) {
	for _, f := range s.slotLocks {
		if f.covers(r) {
			f.holders--
		}
	}
	s.grantSlotLocks()
}

// grantSlotLocks grants each slot lock whose slots no request holds. Overlapping slot locks exclude
// each other, and are granted in their order of arrival.
func (s *scheduler) grantSlotLocks() {
	for i, f := range s.slotLocks {
		if f.held || f.holders != 0 {
			continue
		}

		overlaps := func(earlier *slotLock) bool { return earlier.slots.Overlaps(f.slots) }
		if !slices.ContainsFunc(s.slotLocks[:i], overlaps) {
			f.held = true
			close(f.granted)
		}
	}
}

func (s *scheduler) isSlotLocked(r *Request) bool {
	return slices.ContainsFunc(s.slotLocks, func(f *slotLock) bool { return f.covers(r) })
}

package locks

import (
	"context"
	"slices"

	"github.com/understudy-rpc/understudy/internal/slot"
)

// fence keeps requests from acquiring the keys of some slots.
type fence struct {
	slots   *slot.Set
	holders int           // the covered requests that still hold their keys
	granted chan struct{} // closed when no such request or earlier overlapping fence remains
	held    bool
}

// covers reports whether r may access the fenced slots. In a sharded service the first key
// determines the slot of a call.
func (f *fence) covers(r *Request) bool { return len(r.Keys) == 0 || f.slots.Has(slot.Of(r.Keys[0])) }

// Fence waits for exclusive access to slots: until no request holds a key in them, and no keyless
// request holds all keys. Such requests wait from now until lift is called or Fence fails. Requests
// for other slots are not delayed. If ctx ends first, Fence returns ctx.Err().
func (t *Table) Fence(ctx context.Context, slots *slot.Set) (lift func(), err error) {
	f := &fence{slots: slots, granted: make(chan struct{})}
	t.mu.Lock()
	t.s.addFence(f)
	t.mu.Unlock()
	lift = func() {
		t.mu.Lock()
		defer t.dispatchAndUnlock()
		t.s.removeFence(f)
	}
	select {
	case <-f.granted:
		return lift, nil
	case <-ctx.Done():
		lift()
		return nil, ctx.Err()
	}
}

func (s *scheduler) addFence(f *fence) {
	counted := map[*Request]bool{}
	for _, r := range s.holdersWithin("") {
		if f.covers(r) {
			counted[r] = true
		}
	}
	f.holders = len(counted)
	s.fences = append(s.fences, f)
	s.grantFences()
}

func (s *scheduler) removeFence(f *fence) {
	s.fences = slices.DeleteFunc(s.fences, func(other *fence) bool { return other == f })
	s.grantFences()
	s.candidates = append(s.candidates, s.root.waitersWithin...)
}

// leaveFences records that r has released its keys.
func (s *scheduler) leaveFences(r *Request) {
	for _, f := range s.fences {
		if f.covers(r) {
			f.holders--
		}
	}
	s.grantFences()
}

func (s *scheduler) grantFences() {
	for i, f := range s.fences {
		if !f.held && f.holders == 0 &&
			!slices.ContainsFunc(s.fences[:i], func(earlier *fence) bool { return earlier.slots.Overlaps(f.slots) }) {
			f.held = true
			close(f.granted)
		}
	}
}

func (s *scheduler) isFenced(r *Request) bool {
	return slices.ContainsFunc(s.fences, func(f *fence) bool { return f.covers(r) })
}

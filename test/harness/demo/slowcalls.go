package demo

import (
	"slices"
	"sync"
	"time"
)

// slowCalls keeps the slowest call that ended in each time slot, so that the report can show how
// long each fault delayed calls. It is safe for concurrent use.
type slowCalls struct {
	mu    sync.Mutex  // guards slots
	slots []timedCall // in chronological order
}

// timedCall is the start time and latency of a call. The zero value means no call.
type timedCall struct {
	Start time.Time     `json:"start"`
	Took  time.Duration `json:"took"`
}

func (c timedCall) end() time.Time { return c.Start.Add(c.Took) }

// slotLength trades resolution for memory, which grows by at most one entry per slot.
const slotLength = 20 * time.Millisecond

// add records a call that has just ended.
func (s *slowCalls) add(start, end time.Time) {
	c := timedCall{start, end.Sub(start)}
	slot := func(t time.Time) int64 { return t.UnixNano() / int64(slotLength) }
	s.mu.Lock()
	defer s.mu.Unlock()
	// Calls arrive nearly sorted by end time, so search for the slot from the back.
	i := len(s.slots)
	for i > 0 && slot(s.slots[i-1].end()) > slot(end) {
		i--
	}
	if i == 0 || slot(s.slots[i-1].end()) < slot(end) {
		s.slots = slices.Insert(s.slots, i, c)
	} else if c.Took > s.slots[i-1].Took {
		s.slots[i-1] = c
	}
}

// gaps returns the slowest call attributed to each fault time. The times must be ascending. A call
// is attributed to every fault during which it was in flight or, if there is none, to the last
// fault before it started.
//
// A call that ends in the same slot as a fault can be hidden by a slower call in that slot. The
// resulting error is less than slotLength.
func (s *slowCalls) gaps(faults []time.Time) []timedCall {
	s.mu.Lock()
	defer s.mu.Unlock()
	gaps := make([]timedCall, len(faults))
	for _, c := range s.slots {
		after := -1 // the last fault before the call started, if none occurred during it
		for i, m := range faults {
			if m.After(c.end()) {
				break
			}
			after = i
			if !m.Before(c.Start) {
				gaps[i] = longer(gaps[i], c)
				after = -1
			}
		}
		if after >= 0 {
			gaps[after] = longer(gaps[after], c)
		}
	}
	return gaps
}

func longer(a, b timedCall) timedCall {
	if b.Took > a.Took {
		return b
	}
	return a
}

// since returns the highest latency among the calls that ended after t.
func (s *slowCalls) since(t time.Time) time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	longest := time.Duration(0)
	for i := len(s.slots) - 1; i >= 0 && s.slots[i].end().After(t); i-- {
		longest = max(longest, s.slots[i].Took)
	}
	return longest
}

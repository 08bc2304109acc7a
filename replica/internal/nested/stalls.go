package nested

import (
	"cmp"
	"container/list"
	"slices"
	"time"
)

// A stall holds the calls that wait for a busy group: those of its batch, and those without a
// ticket. Until it is over, a round only lets them block their lanes. Otherwise a failed shard
// would make each round route thousands of calls again.
type stall struct {
	began  time.Time
	isOver bool
}

func (m *message) isStalled() bool { return m.stall != nil && !m.stall.isOver }

// addToStall makes m, which belongs to the lane l, wait for a busy group.
func (d *delivery) addToStall(m *message, l int, group string) {
	if d.stalls[group] == nil {
		d.stalls[group] = &stall{began: time.Now()}
	}
	m.stall = d.stalls[group]
	m.lane = l
}

// endStalls ends the stalls of the groups that are no longer busy. It also ends old ones, because
// the slots of their calls may have moved to another group.
func (d *delivery) endStalls() {
	for group, s := range d.stalls {
		if !d.busy[group] || time.Since(s.began) >= deliveryRetryInterval {
			s.isOver = true
			delete(d.stalls, group)
		}
	}
}

// stalledFront is the run of stalled calls with which a queue begins. A round starts behind it, so
// the calls for a failed shard, which soon are the oldest, cost the other shards nothing.
//
// A call of the front may leave the outbox, and its follower may take its place. The call then
// blocks its lane until its stall is over, so that no later call overtakes that follower.
type stalledFront struct {
	calls  []*message
	byLane []*message // has each of the calls; a second call of a lane ends the run
	firsts []int      // for each stall among the calls, the index of its first
}

// skip updates the front of target's queue, and returns the first element behind it, or nil. The
// caller must hold caller.mu.
func (f *stalledFront) skip(o *outbox, target string) *list.Element {
	if i := slices.IndexFunc(f.firsts, func(first int) bool { return !f.calls[first].isStalled() }); i >= 0 {
		f.truncate(f.firsts[i])
	}

	e := cmp.Or(o.queues[target], new(list.List)).Front()
	if len(f.calls) > 0 {
		if last := f.calls[len(f.calls)-1]; o.get(last.Key) == last {
			e = o.byKey[last.Key].Next()
		} else {
			f.truncate(0) // the end of the front is no longer in the queue
		}
	}

	for e != nil && !o.isPaused(e.Value.(*message)) && f.extend(e.Value.(*message)) {
		e = e.Next()
	}
	return e
}

// extend appends m, unless it ends the run.
func (f *stalledFront) extend(m *message) bool {
	if !m.isStalled() {
		return false
	}
	if missing := m.lane + 1 - len(f.byLane); missing > 0 {
		f.byLane = append(f.byLane, make([]*message, missing)...)
	}
	if f.byLane[m.lane] != nil {
		return false
	}

	if !slices.ContainsFunc(f.firsts, func(first int) bool { return f.calls[first].stall == m.stall }) {
		f.firsts = append(f.firsts, len(f.calls))
	}
	f.calls = append(f.calls, m)
	f.byLane[m.lane] = m
	return true
}

// truncate keeps the first n calls.
func (f *stalledFront) truncate(n int) {
	for _, m := range f.calls[n:] {
		f.byLane[m.lane] = nil
	}
	f.calls = slices.Delete(f.calls, n, len(f.calls))
	f.firsts = slices.DeleteFunc(f.firsts, func(first int) bool { return first >= n })
}

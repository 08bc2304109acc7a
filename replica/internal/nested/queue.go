package nested

import (
	"cmp"
	"fmt"
	"time"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/turn"
)

// A queue holds the calls to one target. Each call is in exactly one lane. It begins among the
// arrivals, and stays there unless the target is sharded. Its fields are guarded by caller.mu.
//
// The arrivals are younger than all calls in other lanes, so none of them may be sent to a shard.
type queue struct {
	arrivals *lane
	lanes    map[laneID]*lane
	size     int // the calls in all lanes, including the arrivals

	delivery *delivery // nil until it has started; it deletes the queue once that is empty
}

func newQueue() *queue { return &queue{arrivals: newLane(laneID{}), lanes: map[laneID]*lane{}} }

// A lane holds calls in the order in which they entered the outbox. A sharded service gets the
// calls of a lane one at a time. Otherwise a group that is about to receive a slot could answer the
// first call with Moved and execute the second, out of order.
type lane struct {
	id    laneID
	calls sortedMap[*message] // by number
}

func newLane(id laneID) *lane { return &lane{id, newSortedMap[*message]()} }

// A laneID selects the calls of a slot, or the calls without a slot that name one group.
type laneID struct {
	slot  int    // as from turn.Route.Locate
	group string // empty if the calls may have a slot
}

// unknownLane has the calls whose key the sender cannot extract. A call stays there even after a
// Moved reply has named its slot, because the next one may have the same.
var unknownLane = laneID{slot: turn.UnknownSlot}

// laneOf returns the lane for m, whose route has reported the given slot. m must be decoded.
func laneOf(m *message, slot int) laneID {
	id := laneID{slot: slot}
	if slot < 0 && id != unknownLane {
		id.group = m.call.GetGroup()
	}
	return id
}

// first returns the oldest call of l, or nil.
func (l *lane) first() *message {
	_, m, _ := l.calls.Min()
	return m
}

// all yields the calls of l, oldest first.
func (l *lane) all(yield func(*message) bool) {
	l.calls.Scan(func(_ uint64, m *message) bool { return yield(m) })
}

// add appends m to the arrivals.
func (q *queue) add(m *message) {
	m.lane = q.arrivals
	m.lane.calls.Set(m.number, m)
	q.size++
}

// remove takes m, which must be in q, out of its lane. It deletes a lane that becomes empty.
func (q *queue) remove(m *message) {
	l := m.lane
	l.calls.Delete(m.number)
	q.size--
	if l.calls.Len() == 0 && l != q.arrivals {
		delete(q.lanes, l.id)
	}
}

// admits reports whether an arrival may move to the given lane now. unknownLane never exists beside
// another one, because both could have calls of one slot, which would overtake each other.
func (q *queue) admits(id laneID) bool {
	hasUnknown := q.lanes[unknownLane] != nil
	return len(q.lanes) == 0 || hasUnknown == (id == unknownLane)
}

// move puts m, which must be in q, into another lane.
func (q *queue) move(m *message, to laneID) {
	q.remove(m)
	if q.lanes[to] == nil {
		q.lanes[to] = newLane(to)
	}
	m.lane = q.lanes[to]
	m.lane.calls.Set(m.number, m)
	q.size++
}

// maxAgedArrivals limits the time for which age holds caller.mu.
const maxAgedArrivals = 2 * slot.Count

// age returns for how long the oldest call has waited. That need not be the first one, for example
// if its row has come with a slot from another group.
func (q *queue) age(now time.Time) (age time.Duration) {
	examine := func(m *message) { age = max(age, now.Sub(time.UnixMicro(m.postedAt))) }
	for _, l := range q.lanes {
		examine(l.first())
	}

	examined := 0
	for m := range q.arrivals.all {
		examine(m)
		examined++
		if examined == maxAgedArrivals {
			break
		}
	}
	return age
}

// valid returns an error unless the lanes of q agree with its size and with their calls.
func (q *queue) valid() error {
	err := q.arrivals.valid()
	size := q.arrivals.calls.Len()
	firstArrival := q.arrivals.first()

	for id, l := range q.lanes {
		youngest, _, hasCalls := l.calls.Max()
		switch {
		case l.id != id || !hasCalls:
			return fmt.Errorf("lane %v is listed as %v, and has %d calls", l.id, id, l.calls.Len())
		case firstArrival != nil && firstArrival.number < youngest:
			return fmt.Errorf("call %d in lane %v has overtaken the arrival %d", youngest, id, firstArrival.number)
		}
		err = cmp.Or(err, l.valid())
		size += l.calls.Len()
	}

	if size != q.size {
		return fmt.Errorf("the queue counts %d calls, but has %d", q.size, size)
	}
	return err
}

func (l *lane) valid() (err error) {
	l.calls.Scan(func(number uint64, m *message) bool {
		if m.lane != l || m.number != number {
			err = fmt.Errorf("call %d is misplaced as call %d of lane %v", m.number, number, l.id)
		}
		return err == nil
	})
	return err
}

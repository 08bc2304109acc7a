package nested

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/internal/turn"
)

// This file chooses the batches for a sharded service. A round has three steps:
//
//  1. Each call that has arrived moves to its lane, once the queue admits it.
//  2. Each lane that has changed joins the line of the group that will get its head.
//  3. Each group that is not busy gets a batch of the first heads in its line.
//
// A round reads neither the line of a busy group nor the calls behind a head, so the calls for a
// failed shard do not slow down the others, unless the sender cannot extract a call's key.

// maxSortedCalls is how many arrivals a round moves to their lanes. A new primary with a large
// backlog would otherwise send nothing until it had decoded all calls.
const maxSortedCalls = 4 * maxBatch

// startShardBatches starts a batch for each shard that has calls and is not busy.
func (d *delivery) startShardBatches(callee turn.Callee) error {
	sortErr := d.sortArrivals(callee)
	d.reviewIfDue()
	placeErr := d.placeLanes(callee)

	for _, group := range d.lines.groups() {
		if !d.busy[group] {
			d.startLine(callee, group)
		}
	}
	return cmp.Or(sortErr, placeErr)
}

// sortArrivals moves the oldest arrivals to their lanes. It stops at the first error, because the
// later calls may belong to the same lane as the call that has failed.
func (d *delivery) sortArrivals(callee turn.Callee) error {
	for range maxSortedCalls {
		d.caller.mu.Lock()
		m := d.queue.arrivals.first()
		d.caller.mu.Unlock()
		if m == nil {
			return nil
		}

		m.decode()
		_, slot, err := callee.RouteOneWay(m.call).Locate(d.ctx)
		if err != nil {
			return err
		}
		if !d.moveToLane(m, laneOf(m, slot)) {
			return nil
		}
	}

	d.wake() // the next round sorts the rest
	return nil
}

// moveToLane moves the first arrival m to its lane, unless it has left the outbox. It returns false
// if m must wait among the arrivals.
func (d *delivery) moveToLane(m *message, id laneID) bool {
	d.caller.mu.Lock()
	defer d.caller.mu.Unlock()
	if d.outbox.get(m.Key) != m {
		return true
	}
	if !d.queue.admits(id) {
		return false
	}

	d.queue.move(m, id)
	if !d.outbox.isPaused(m) { // otherwise the head stays the same
		d.changed = append(d.changed, id)
	}

	// A backlog would take twice the memory if its calls stayed decoded. The goroutine of a batch
	// in flight still reads its calls.
	_, isFlying := d.flying[m.id()]
	if m.lane.first() != m && !isFlying {
		m.call = nil
	}
	return true
}

// reviewIfDue periodically treats all lanes as changed. No event tells the outbox that a slot has
// moved, so its lane would otherwise wait for the former owner, which may never return.
func (d *delivery) reviewIfDue() {
	d.caller.mu.Lock()
	defer d.caller.mu.Unlock()
	if now := time.Now(); !now.Before(d.reviewAt) {
		d.reviewAt = now.Add(deliveryRetryInterval)
		d.changed = slices.AppendSeq(d.changed[:0], maps.Keys(d.queue.lanes))
	}
}

// placeLanes puts each lane that has changed into the right line. After an error, the remaining
// lanes wait for the next round.
func (d *delivery) placeLanes(callee turn.Callee) error {
	var postponed []laneID
	defer func() { d.changed = append(d.changed, postponed...) }()

	for len(d.changed) > 0 {
		id := d.changed[0]
		d.changed = d.changed[1:]

		// The lane is empty, is paused, or has a call in flight. It joins a line again when a call
		// arrives, the pause ends or the batch ends.
		d.caller.mu.Lock()
		head := d.headOf(id)
		d.caller.mu.Unlock()
		if head == nil {
			d.lines.leave(id)
			continue
		}

		to, _, err := head.routeTo(callee).Locate(d.ctx)
		switch {
		case err != nil:
			d.lines.leave(id)
			postponed = append(postponed, id)
			return err
		case !head.route.IsDue():
			d.lines.leave(id)
			postponed = append(postponed, id)
			d.hasBackoff = true
		default:
			d.lines.join(id, place{to.Name(), head.number})
		}
	}
	return nil
}

// headOf returns the call that a lane may send next, or nil. The caller must hold caller.mu.
func (d *delivery) headOf(id laneID) *message {
	l := d.queue.lanes[id]
	if l == nil {
		return nil
	}

	head := l.first()
	if d.mayBeOvertaken(head) {
		head = d.skipPaused(l)
	}
	if head == nil || d.hasStarted(head) {
		return nil
	}
	return head
}

// mayBeOvertaken reports whether the calls behind m may go first. A pause covers all calls of a
// root, so only those of other roots do. A call with a ticket may have been sent before its pause.
// The caller must hold caller.mu.
func (d *delivery) mayBeOvertaken(m *message) bool { return d.outbox.isPaused(m) && !d.hasTicket(m) }

// skipPaused returns the first call of l that may not be overtaken, or nil. The caller must hold
// caller.mu.
func (d *delivery) skipPaused(l *lane) *message {
	for m := range l.all {
		if !d.mayBeOvertaken(m) {
			return m
		}
	}
	return nil
}

// startLine starts a batch of the first heads in the line of a group.
func (d *delivery) startLine(callee turn.Callee, group string) {
	b := d.takeHeads(group)

	// A slot may have moved since its lane joined the line. Its former owner may have been stopped,
	// and a batch would wait for that group forever.
	b.calls = slices.DeleteFunc(b.calls, func(m *message) bool {
		to, _, err := m.routeTo(callee).Locate(d.ctx)
		if err != nil || to.Name() != group {
			d.changed = append(d.changed, m.lane.id)
			d.wake()
			return true
		}
		b.to = to
		return false
	})

	if len(b.calls) > 0 {
		d.start(b)
	}
}

// takeHeads takes lanes out of the line of a group, until their heads fill a batch.
func (d *delivery) takeHeads(group string) *batch {
	d.caller.mu.Lock()
	defer d.caller.mu.Unlock()

	b := new(batch)
	for b.hasRoom(d.limit) {
		id, number, ok := d.lines.pop(group)
		if !ok {
			break
		}

		// The head may have been paused or removed since the lane joined the line, or an older call
		// may have been resumed.
		if head := d.headOf(id); head != nil && head.number == number {
			b.add(head)
		} else {
			d.changed = append(d.changed, id)
			d.wake()
		}
	}
	return b
}

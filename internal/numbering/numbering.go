// Package numbering decides which numbers the events of a topic get. A key never uses a number
// twice, so a position from discarded events cannot be mistaken for one of the kept events.
//
// The numbers of a key are consecutive, except at a jump, which skips every number that a discarded
// event may have had. The key's pb.TopicCounter records the jump:
//
//	kept       1 2 ──── jump ────► 1002 1003
//	discarded      3 4 5
//
// The group's pb.Discarded bounds those numbers. For lost events the bound comes from the clock;
// see [LostUpTo]. A deleted key leaves its last number in a tombstone, because calls on different
// keys run in parallel and so cannot raise a shared bound. The primary later removes the tombstone
// and raises the bound in one log entry.
//
// pb.Discarded has these values:
//
//   - The bound on lost numbers rises to the wall clock in the first state of a group that replaces
//     another, before a primary serves whose log may lack acknowledged entries, and before an
//     adoption. A new primary also sends it with its epoch start, so that a successor logs it if
//     this one fails first.
//   - A topic's bound on deleted numbers rises with the entry that removes tombstones. The target
//     of a move raises both bounds to the source's before it stores a row.
//   - The promoted epoch rises before a quarantined replica serves. A stream that resumes names the
//     epoch that first served it, and ends with DataLoss if that is earlier.
//
// A promoted replica completes its parked turns, and renumbers the events since its first mismatch.
// It may renumber earlier events too, and from about 100,000 affected ones possibly all. A restore
// likewise renumbers the events of the lost group's unfinished calls. A takeover cannot do that,
// because it would have to wait for every side effect, and two groups that call each other would
// wait forever. So a call that a new primary finishes after a loss keeps its number.
//
// The package is pure: it uses no clock, lock, goroutine or I/O.
package numbering

import (
	"slices"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Advance adds an event to c, whose Value is then that event's number. c is a row of the named
// table, or is empty if the key has none. d may be nil.
func Advance(c *pb.TopicCounter, table string, d *pb.Discarded, keep uint64) {
	used := d.GetLostUpTo()
	if c.Value == 0 {
		used = max(used, c.Deleted, d.GetDeletedUpTo()[table])
		c.Deleted = 0
	}

	// The end of a jump is a valid position, so it must not be a used number either.
	if used > c.Value {
		c.Jumps = append(c.Jumps, &pb.TopicJump{From: c.Value, To: used + 1})
		c.Value = used + 1
	}
	c.Value++

	expired := ExpiredUpTo(c, keep)
	c.Jumps = slices.DeleteFunc(c.Jumps, func(j *pb.TopicJump) bool { return j.GetTo() < expired })
}

// ExpiredUpTo returns the position that the newest keep events follow, or 0 if there are fewer.
func ExpiredUpTo(c *pb.TopicCounter, keep uint64) uint64 {
	position := c.GetValue()
	for _, j := range slices.Backward(c.GetJumps()) {
		events := position - j.GetTo()
		if events >= keep {
			break
		}
		keep -= events
		position = j.GetFrom()
	}
	return position - min(position, keep)
}

// Next returns the number of the event that follows a position below c.Value. It returns false if
// a jump has skipped the position.
func Next(c *pb.TopicCounter, position uint64) (number uint64, ok bool) {
	for _, j := range c.GetJumps() {
		if j.GetFrom() <= position && position < j.GetTo() {
			return j.GetTo() + 1, position == j.GetFrom()
		}
	}
	return position + 1, true
}

// Previous returns the number of the event before the given one, or 0 if there is none.
func Previous(c *pb.TopicCounter, number uint64) uint64 {
	for _, j := range c.GetJumps() {
		if j.GetTo() == number-1 {
			return j.GetFrom()
		}
	}
	return number - 1
}

// Renumber gives the count events that follow the position after consecutive numbers above lostUpTo
// and above their old ones. c.Value is then the number of the last.
func Renumber(c *pb.TopicCounter, after, count, lostUpTo uint64) {
	to := max(lostUpTo, c.Value) + 1
	c.Jumps = slices.DeleteFunc(c.Jumps, func(j *pb.TopicJump) bool { return j.GetFrom() >= after })
	c.Jumps = append(c.Jumps, &pb.TopicJump{From: after, To: to})
	c.Value = to + count
}

const (
	// maxClock is the highest time that LostUpTo uses, in the year 2219. It leaves 2^50 numbers
	// below 2^53, up to which JavaScript represents every integer.
	maxClock = 1<<53 - 1<<50
	// randomStep is the least by which LostUpTo raises the bound if it cannot use the clock.
	randomStep = 1 << 36
)

// LostUpTo returns a bound on the numbers of the events that a group has just lost. previous is
// the bound in the state that remains, and nowUs the wall clock in Unix microseconds.
//
// Neither that state nor the store can tell which numbers were used: an operator may restore the
// same file twice, each time with an empty etcd. But a key gets less than one event per microsecond
// on average, so its numbers never overtake the clock.
func LostUpTo(previous uint64, nowUs int64, random uint64) uint64 {
	if nowUs > int64(previous) && nowUs <= maxClock {
		return uint64(nowUs)
	}

	// This clock or an earlier one is wrong. With a constant step, two restores of one file would
	// continue with the same numbers.
	return previous + randomStep + random%randomStep
}

// Merge returns the higher of each value in a and b, which may be nil and are not modified.
func Merge(a, b *pb.Discarded) *pb.Discarded {
	if b == nil {
		return a
	}

	merged := &pb.Discarded{DeletedUpTo: map[string]uint64{}}
	for _, d := range []*pb.Discarded{a, b} {
		merged.LostUpTo = max(merged.LostUpTo, d.GetLostUpTo())
		merged.PromotedEpoch = max(merged.PromotedEpoch, d.GetPromotedEpoch())
		merged.UnfinishedUpTo = max(merged.UnfinishedUpTo, d.GetUnfinishedUpTo())
		for table, number := range d.GetDeletedUpTo() {
			merged.DeletedUpTo[table] = max(merged.DeletedUpTo[table], number)
		}
	}
	return merged
}

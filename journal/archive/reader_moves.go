package archive

import (
	"fmt"
	"math"
)

// moves describes where a group may have gained or lost slots. A restore to an earlier point would
// disagree with the other shards about those slots.
type moves struct {
	sharded bool
	last    uint64 // the last entry that is known to move slots, or 0
	gapEnd  uint64 // the last entry of a shard that the log lacks, which may have moved some; or 0
}

// findMoves returns the last move of slots and the last hole in linked, which is the end of the
// chain of t. It needs only the names of the segments.
func findMoves(t Timeline, linked []segment, hasShardedBase bool) moves {
	var m moves
	var at uint64 // the last entry of the previous segment
	for _, s := range linked {
		if followsHole := s.after.entry > at; followsHole {
			m.gapEnd = s.after.entry
		}
		at = s.last.entry
		m.last = max(m.last, s.move)
	}

	m.sharded = hasShardedBase || m.last > 0 // a group can become a shard after its base
	switch {
	case !m.sharded: // it has no slots that could move in a hole
		m.gapEnd = 0
	case t.Superseded: // slots may have moved at any time after the end of t
		m.gapEnd = math.MaxUint64
	case at < t.Last.Entry: // the last segments are missing
		m.gapEnd = t.Last.Entry
	}
	return m
}

// check returns ErrSlotsMoved unless the log shows that no slot has moved after entry k.
func (m moves) check(k uint64) error {
	if k < m.last {
		return fmt.Errorf("archive: %w: entry %d changes its slots; choose a later point", ErrSlotsMoved, m.last)
	}
	if k < m.gapEnd {
		return fmt.Errorf("archive: %w: the later log has a gap; choose a later point", ErrSlotsMoved)
	}
	return nil
}

package archive

import (
	"fmt"
	"math"
)

// moves describes where in its log a shard may have gained or lost slots, which are the parts of
// the key space that it owns. A shard that is restored to a point before such a move would disagree
// with the other shards about who owns those slots.
type moves struct {
	sharded bool
	last    uint64 // the last entry that is known to move slots, or 0
	gapEnd  uint64 // the last entry of a shard that the log lacks, which may have moved some; or 0
}

// findMoves returns the last entry of t that moves slots, and the end of the last missing entries,
// which may hide such a move. linked is the chain of t, or a final part of it. hasShardedBase
// reports whether a base shows that the group is a shard. findMoves downloads nothing, because the
// names of the segments record the moves.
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
	case !m.sharded: // the group has no slots, so missing entries hide no move
		m.gapEnd = 0
	case t.Superseded: // slots may have moved at any time after the end of t
		m.gapEnd = math.MaxUint64
	case at < t.Last.Entry: // the last segments are missing
		m.gapEnd = t.Last.Entry
	}
	return m
}

// check returns ErrSlotsMoved if slots have moved after entry k, or if later entries are missing
// and may hide a move.
func (m moves) check(k uint64) error {
	if k < m.last {
		return fmt.Errorf("archive: %w: entry %d changes its slots; choose a later point", ErrSlotsMoved, m.last)
	}
	if k < m.gapEnd {
		return fmt.Errorf("archive: %w: the later log has a gap; choose a later point", ErrSlotsMoved)
	}
	return nil
}

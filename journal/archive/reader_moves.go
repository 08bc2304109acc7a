package archive

import (
	"fmt"
	"math"
)

// moves describes where in its log a shard may have gained or lost slots.
type moves struct {
	sharded  bool
	lastMove uint64 // the last entry that is known to move slots, or 0
	// lastMissing is the last entry that a shard's log lacks, or 0. Any missing entry may be a
	// move.
	lastMissing uint64
}

// findMoves finds the last move in t, and the last missing entry, which may also have been a move.
// It downloads nothing, because the names of the segments record the moves.
//
// linked is the chain of t, or a final part of it. hasShardedBase reports whether a base shows that
// the group is a shard.
func findMoves(t Timeline, linked []segment, hasShardedBase bool) moves {
	var m moves
	var previousEnd uint64 // the last entry of the previous segment
	for _, s := range linked {
		if followsHole := s.after.entry > previousEnd; followsHole {
			m.lastMissing = s.after.entry
		}
		previousEnd = s.last.entry
		m.lastMove = max(m.lastMove, s.move)
	}

	m.sharded = hasShardedBase || m.lastMove > 0 // a group can become a shard after its base
	switch {
	case !m.sharded: // the group has no slots, so missing entries hide no move
		m.lastMissing = 0
	case t.Superseded: // slots may have moved at any time after the end of t
		m.lastMissing = math.MaxUint64
	case previousEnd < t.Last.Entry: // the last segments are missing
		m.lastMissing = t.Last.Entry
	}
	return m
}

// check returns ErrSlotsMoved if slots have moved after entry k, or if later entries are missing
// and may hide a move.
func (m moves) check(k uint64) error {
	if k < m.lastMove {
		return fmt.Errorf("archive: %w: entry %d changes its slots; choose a later point", ErrSlotsMoved, m.lastMove)
	}
	if k < m.lastMissing {
		return fmt.Errorf("archive: %w: the later log has a gap; choose a later point", ErrSlotsMoved)
	}
	return nil
}

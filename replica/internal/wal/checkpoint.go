package wal

import "github.com/understudy-rpc/understudy/orderstate"

// checkpointEntries is the number of written entries that makes a backup's checkpoint due.
const checkpointEntries = 1 << 16

// Position is a point in a journal. A checkpoint that includes entry Last replaces the records up
// to Number.
type Position struct {
	Number uint64
	Last   orderstate.OrderNum

	logged     int // bytes since the previous checkpoint
	generation int
}

// End returns the position of the last record of entries.
func (w *Writer) End() Position { return Position{w.number, w.written.Last, w.logged, w.generation} }

// CheckpointAt returns an entry that the journal's checkpoint includes. Records hold the later
// ones.
func (w *Writer) CheckpointAt() orderstate.OrderNum { return w.checkpointAt }

// CheckpointDue reports whether the size of the records calls for a checkpoint. A primary takes one
// half as often, because a snapshot blocks calls.
func (w *Writer) CheckpointDue(primary bool) bool {
	if primary {
		return w.exceeds(w.limit/2, 2*checkpointEntries)
	}
	return w.exceeds(w.limit/4, checkpointEntries)
}

// CheckpointOverdue reports whether a backup must take its checkpoint without waiting for others.
func (w *Writer) CheckpointOverdue() bool { return w.exceeds(w.limit/8*3, checkpointEntries/2*3) }

// IsFull reports whether a checkpoint is needed even at the cost of aborting streaming calls.
func (w *Writer) IsFull() bool { return w.exceeds(w.limit/4*3, 4*checkpointEntries) }

func (w *Writer) exceeds(bytes int, entries orderstate.OrderNum) bool {
	return w.Enabled() && (w.logged >= bytes || w.written.Last >= w.checkpointAt+entries)
}

// Invalidate supersedes the positions returned so far. The caller is about to replace the state, so
// the checkpoints in progress must not be committed.
func (w *Writer) Invalidate() { w.generation++ }

// IsSuperseded reports whether a newer checkpoint or Invalidate has superseded p.
func (w *Writer) IsSuperseded(p Position) bool {
	return p.Last < w.checkpointAt || p.generation != w.generation
}

// SetCheckpoint records that a checkpoint has replaced the records up to p.
func (w *Writer) SetCheckpoint(p Position) {
	w.checkpointAt = p.Last
	w.logged -= p.logged
}

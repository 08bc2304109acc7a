package wal

import (
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

const (
	// checkpointRatio is the size of the log, relative to the last checkpoint, that makes the next
	// one due. Checkpoints then add half a byte of disk writes to each byte of log.
	checkpointRatio = 2
	// checkpointEntries is the number of entries that makes a small checkpoint due.
	checkpointEntries = 1 << 16
	// entryMemory is the part of the memory limit, in bytes, that allows one entry in the log of a
	// large checkpoint. A recovery holds a checksum of 8 bytes for every entry.
	entryMemory = 128

	// checkpointAge is how long an entry stays in the log before a small checkpoint replaces it. It
	// limits what a new release has to replay after a crash. See MaxAge for the other constants.
	checkpointAge     = 30 * time.Second
	maxCheckpointAge  = 10 * time.Minute
	checkpointSpacing = 20
	checkpointRate    = 256 << 10 // bytes per second
)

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

// SetCheckpointSize records the size of the journal's checkpoint in bytes.
func (w *Writer) SetCheckpointSize(size int64) { w.checkpointSize = size }

// CheckpointDue reports whether the size of the records calls for a checkpoint. If the state is
// small, a primary takes one half as often, because a snapshot blocks calls.
func (w *Writer) CheckpointDue(primary bool) bool {
	if primary {
		return w.exceeds(2, 1)
	}
	return w.exceeds(1, 1)
}

// CheckpointOverdue reports whether a replica must take its checkpoint without waiting for others.
func (w *Writer) CheckpointOverdue(primary bool) bool {
	if primary {
		return w.exceeds(2.5, 1.25)
	}
	return w.exceeds(1.5, 1.25)
}

// IsFull reports whether a checkpoint is needed even at the cost of aborting streaming calls.
func (w *Writer) IsFull() bool { return w.exceeds(3, 1.5) }

// exceeds reports whether the log has reached both a multiple of the threshold for a small state
// and a multiple of the one for a large state.
func (w *Writer) exceeds(small, large float64) bool {
	bytes := float64(w.logged)
	entries := float64(w.written.Last) - float64(w.checkpointAt)
	return w.Enabled() && (bytes >= small*float64(w.limit/4) || entries >= small*checkpointEntries) &&
		(bytes >= large*checkpointRatio*float64(w.checkpointSize) || entries >= large*float64(w.limit/entryMemory))
}

// MaxAge returns the age of the log at which a checkpoint is due, given how long the last one took.
// It is longer for a large or slow checkpoint, so that a few updates do not keep rewriting it.
func (w *Writer) MaxAge(cost time.Duration) time.Duration {
	bySize := time.Duration(w.checkpointSize/checkpointRate) * time.Second
	return min(max(checkpointAge, checkpointSpacing*cost, bySize), maxCheckpointAge)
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

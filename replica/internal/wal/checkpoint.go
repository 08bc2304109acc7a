package wal

import (
	"time"

	"github.com/understudy-rpc/understudy/internal/budget"
	"github.com/understudy-rpc/understudy/orderstate"
)

// A restart loads the checkpoint and replays the log. A new checkpoint is due when the replay would
// take much longer than the load. The size of the log predicts the library's part of the replay,
// and the execution time of its entries predicts the service's part.
const (
	// checkpointRatio is the weight of the log, relative to the size of the last checkpoint, that
	// makes the next one due. The weight is the log's size plus entryWeight for each entry.
	checkpointRatio = 2
	// entryWeight is the fixed cost of replaying an entry, as the number of request bytes that take
	// as long.
	entryWeight = 2 << 10
	// checkpointEntries is the number of entries that makes a small checkpoint due.
	checkpointEntries = 1 << 16
	// entryMemory is the part of the memory limit, in bytes, that allows one entry in the log of a
	// large checkpoint. A recovery holds a checksum of 8 bytes for every entry.
	entryMemory = 128

	// checkpointExecution is the execution time of the log that makes a small checkpoint due.
	checkpointExecution = 5 * time.Second
	// executionRate extends that for a large checkpoint, in bytes per second. Loading one is about
	// ten times as fast.
	executionRate = 20 << 20

	// checkpointAge is how long an entry stays in the log before a small checkpoint replaces it. It
	// limits what a new release has to replay after a crash.
	checkpointAge    = 30 * time.Second
	maxCheckpointAge = 10 * time.Minute
	// ageRate extends checkpointAge for a large checkpoint, so that a few updates do not keep
	// rewriting it. It is in bytes per second.
	ageRate = 256 << 10

	// checkpointSpacing is the pause after a checkpoint, as a multiple of its duration, before age
	// or execution time makes the next one due.
	checkpointSpacing = 20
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

// IsFull reports whether a checkpoint is needed even at the cost of aborting streaming calls. It
// uses the weight too, or one stream without saved progress would undo the bound on a restart.
func (w *Writer) IsFull() bool { return w.exceeds(3, 1.5) }

// exceeds reports whether the log has reached both a multiple of the threshold for a small state
// and a multiple of the one for a large state.
func (w *Writer) exceeds(small, large float64) bool {
	bytes := float64(w.logged)
	entries := float64(w.written.Last) - float64(w.checkpointAt)
	weight := bytes + entries*entryWeight

	// The first threshold keeps a small state from being written after every few calls. The second
	// keeps a large one from being written for a log that is cheap to replay in comparison.
	exceedsSmall := bytes >= small*float64(budget.JournalLimit(w.limit)) || entries >= small*checkpointEntries
	exceedsLarge := weight >= large*checkpointRatio*float64(w.checkpointSize) ||
		entries >= large*float64(w.limit/entryMemory)
	return w.Enabled() && exceedsSmall && exceedsLarge
}

// Timing describes the log since the last attempt to write a checkpoint.
type Timing struct {
	Age       time.Duration // since the attempt ended, or since the log was last empty
	Execution time.Duration // the total time of the handlers that have run meanwhile
	Attempt   time.Duration // the attempt's duration without waits for peers or slow handlers, or 0
}

// CheckpointDueByTime reports whether the age of the log or its execution time calls for a
// checkpoint. Unlike its weight, they never justify aborting a streaming call.
func (w *Writer) CheckpointDueByTime(t Timing) bool {
	if t.Age >= maxCheckpointAge {
		return true
	}
	if t.Age < checkpointSpacing*t.Attempt {
		return false
	}

	maxAge := max(checkpointAge, time.Duration(w.checkpointSize/ageRate)*time.Second)
	maxExecution := max(checkpointExecution, time.Duration(w.checkpointSize/executionRate)*time.Second)
	replay := min(t.Execution, t.Age) // handlers that overlapped also overlap in a replay
	return t.Age >= maxAge || replay >= maxExecution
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

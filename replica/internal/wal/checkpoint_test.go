package wal

import (
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/orderstate"
)

const mib = 1 << 20

// writerWith returns a Writer with the default memory limit, whose log has entries of one size.
func writerWith(checkpointSize int64, entries, entrySize int) *Writer {
	w := NewWriter(new(fakeJournal), 128*mib)
	w.SetCheckpointSize(checkpointSize)
	w.written.Last = orderstate.OrderNum(entries)
	w.logged = entries * entrySize
	return w
}

func TestCheckpointIsDueByTheCostOfTheEntriesAndTheirBytes(t *testing.T) {
	t.Parallel()
	for _, c := range []struct {
		name           string
		checkpointSize int64
		entrySize      int
		due, full      int // the first numbers of entries, at a backup
	}{
		{"small state, tiny updates", mib, 64, 65_536, 196_608},
		{"small state, huge values", mib, mib, 32, 96},
		// The restart benchmark relies on this row for the longest log.
		{"updates of one row", 96 * mib, 1024, 65_536, 98_304},
		{"large state, tiny updates", 264 * mib, 64, 262_144, 393_216},
		{"large state, huge values", 513 * mib, mib, 1024, 1536},
		{"huge state", 8192 * mib, 64, 1 << 20, 3 << 19},
	} {
		at := func(entries int) *Writer { return writerWith(c.checkpointSize, entries, c.entrySize) }
		if at(c.due-1).CheckpointDue(false) || !at(c.due).CheckpointDue(false) {
			t.Errorf("%s: want a checkpoint to be due from %d entries", c.name, c.due)
		}
		if at(c.full-1).IsFull() || !at(c.full).IsFull() {
			t.Errorf("%s: want the log to be full from %d entries", c.name, c.full)
		}
	}
}

func TestCheckpointIsDueByAgeOrExecutionTime(t *testing.T) {
	t.Parallel()
	const s = time.Second
	for _, c := range []struct {
		name           string
		checkpointSize int64
		busy           float64 // the handlers' time per second
		attempt, due   time.Duration
	}{
		{"small state, idle", mib, 0, 0, 30 * s},
		{"large state, idle", 100 * mib, 0, 0, 400 * s},
		{"huge state, idle", 8192 * mib, 0, 0, 600 * s},
		{"small state, slow handlers", mib, 0.5, 0, 10 * s},
		{"large state, slow handlers", 1000 * mib, 1, s, 50 * s},
		{"overlapping handlers", mib, 64, 0, 5 * s},
		{"slow Snapshot", mib, 1, 8 * s, 160 * s},
		{"hung Snapshot", mib, 1, 300 * s, 600 * s},
	} {
		w := writerWith(c.checkpointSize, 1, 1)
		isDue := func(age time.Duration) bool {
			execution := time.Duration(c.busy * float64(age))
			return w.CheckpointDueByTime(Timing{Age: age, Execution: execution, Attempt: c.attempt})
		}
		if isDue(c.due-time.Millisecond) || !isDue(c.due) {
			t.Errorf("%s: want a checkpoint to be due from an age of %v", c.name, c.due)
		}
	}
}

package disk

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/journal"
)

// Durability modes for Open.
const (
	// Async acknowledges a record once the operating system has it, and syncs within 50 ms. A
	// process crash loses nothing; a power loss may lose the last 50 ms.
	Async = journal.Async
	// Sync acknowledges a record once it is synced to disk.
	Sync = journal.Sync
)

const (
	// flushInterval bounds the delay until a record is synced.
	flushInterval = 50 * time.Millisecond
	// checkInterval is the time between two checks of all files, and between two syncs of the
	// durable index. A replica's journalFailureDelay must exceed it.
	checkInterval = time.Second
)

var errClosed = errors.New("disk: the journal is closed")

// Journal implements journal.Journal in a directory. Create it with [Open]. It is safe for
// concurrent use.
type Journal struct {
	dir     directory
	failure *failure
	corrupt error // why Open quarantined the previous state
	ballast *ballast
	guard   *guard
	lock    io.Closer

	head           *head
	queue          *queue
	log            *logWriter
	index          *durableIndex
	crash          crashFile
	lastCheckpoint atomic.Uint64 // highest checkpoint number used

	open    context.Context // canceled by Close
	close   context.CancelFunc
	running sync.WaitGroup
	once    sync.Once
	ended   chan struct{}
	err     error // result of Close
}

// Durability implements journal.Journal.
func (j *Journal) Durability() journal.Durability { return j.head.durability }

// Load implements journal.Journal. The result includes all records appended so far.
func (j *Journal) Load() (journal.Contents, error) {
	if err := j.queue.flush(); err != nil {
		return journal.Contents{}, err
	}

	// Read the last number before the state. In the opposite order, a Reset between the two reads
	// would pair the old state with records that belong to the new one.
	last := j.queue.durableUpTo()
	owner, s := j.head.read()
	p := journal.Contents{Owner: owner, Incarnations: slices.Clone(s.Incarnations), Corrupt: j.corrupt}
	if p.IsEmpty() {
		return p, nil
	}

	p.Records = j.dir.records(s.CompactedTo, last)
	if s.Checkpoint != nil {
		p.Copied = j.dir.isCopy(s.Checkpoint)
		p.Checkpoint = func() (journal.File, error) { return j.dir.openCheckpoint(s.Checkpoint.Number) }
	}
	return p, nil
}

// Reset implements journal.Journal.
func (j *Journal) Reset(owner journal.Owner, incarnation uint64, checkpoint journal.CheckpointWriter) error {
	if checkpoint == nil {
		return j.head.reset(owner, incarnation, nil)
	}

	c, ok := checkpoint.(*checkpointWriter)
	if !ok || c.j != j {
		return errors.New("disk: reset: the checkpoint belongs to another journal")
	}
	file, err := c.finish()
	if err != nil {
		return err
	}

	// After an I/O error the stored state may refer to the file, so closing c must keep it.
	err = j.head.reset(owner, incarnation, file)
	wasRefused := errors.As(err, new(*journal.OwnerError))
	c.committed = !wasRefused

	j.ballast.restore(err)
	return err
}

// AddIncarnation implements journal.Journal.
func (j *Journal) AddIncarnation(incarnation uint64) error { return j.head.addIncarnation(incarnation) }

// Append implements journal.Journal.
func (j *Journal) Append(parts ...[]byte) uint64 { return j.queue.add(parts) }

// RequestSync implements journal.Journal.
func (j *Journal) RequestSync() { j.queue.requestSync() }

// WaitDurable implements journal.Journal.
func (j *Journal) WaitDurable(ctx context.Context, above uint64) (uint64, error) {
	return j.queue.waitDurable(ctx, above)
}

// Synced implements journal.Journal.
func (j *Journal) Synced() uint64 {
	// The index alone is not enough, because it advances before the guard has checked that the
	// records are in the right files.
	return min(j.index.upTo.Load(), j.queue.durableUpTo())
}

// NewCheckpoint implements journal.Journal.
func (j *Journal) NewCheckpoint() (journal.CheckpointWriter, error) {
	if err := j.failure.get(); err != nil {
		return nil, err
	}
	_, s := j.head.read()
	c, err := newCheckpointWriter(j, s.ResetAt, j.lastCheckpoint.Add(1))
	if err != nil {
		return nil, err
	}
	return c, nil
}

// Full reports whether the disk filled up and the journal is using its 64 MiB reserve. Committing a
// checkpoint compacts the log and restores the reserve if possible. If the reserve runs out first,
// the journal fails.
func (j *Journal) Full() bool { return j.ballast.freed.Load() }

// start starts the background goroutines, which Close stops.
func (j *Journal) start() {
	j.open, j.close = context.WithCancel(context.Background())
	j.ended = make(chan struct{})
	j.running.Go(j.writeLoop)
	j.running.Go(j.flushLoop)

	// Each has its own goroutine, or a slow sync would delay the detection of a changed file.
	j.running.Go(func() { j.repeat(j.guard.checkAll) })
	j.running.Go(func() { j.repeat(j.index.sync) })
}

// writeLoop implements group commit: on each sync request it writes all queued entries together.
func (j *Journal) writeLoop() {
	var spare []entry // the previous batch, whose array the queue reuses
	for open := true; open; {
		select {
		case <-j.queue.syncRequested:
		case <-j.open.Done(): // write the remaining entries, and then return
			open = false
		case <-j.failure.done:
			return
		}

		if j.Durability() == Sync { // the write includes the sync, so flushLoop need not wake
			j.queue.stopFlushTimer()
		}

		entries, last := j.queue.take(spare)
		if len(entries) > 0 {
			if err := j.write(entries, last); err != nil {
				j.fail(err)
				return
			}
			j.queue.setDurable(last)
		}

		clear(entries) // or the array would keep the records in memory
		spare = entries
	}
}

// write makes entries durable: it passes them to the operating system, and at Sync it also syncs
// them. last is the number of the last entry.
func (j *Journal) write(entries []entry, last uint64) error {
	if err := j.failure.get(); err != nil {
		return err
	}

	if err := j.log.write(entries); err != nil {
		return fmt.Errorf("write log: %w", err)
	}
	if j.Durability() == Sync {
		if err := j.syncLog(last); err != nil {
			return err
		}
	}

	// A write also succeeds if the file has been deleted or replaced, but a restart would not find
	// it.
	return j.guard.checkWritten()
}

// syncLog syncs the log, which is written up to a number, and stores that in the durable index. The
// index must never be ahead of the synced log, or a power loss would look like corruption.
func (j *Journal) syncLog(upTo uint64) error {
	if err := j.log.sync(); err != nil {
		return fmt.Errorf("write log: %w", err)
	}
	return j.index.set(upTo)
}

// flushLoop syncs records within flushInterval, even without a request or at Async.
func (j *Journal) flushLoop() {
	for j.await(j.queue.flushTimer) {
		j.queue.stopFlushTimer()

		// After Close, writeLoop may have left entries in the queue, so stop waiting then.
		if j.queue.flushContext(j.open) != nil {
			return
		}

		// At Async, writeLoop has only passed the records to the operating system.
		if j.Durability() == Async {
			j.fail(j.syncLog(j.queue.durableUpTo()))
		}
	}
}

// repeat calls task every checkInterval, even if the journal is idle. An error fails the journal.
func (j *Journal) repeat(task func() error) {
	now := clock.System()
	timer := time.NewTimer(now.UntilTick(checkInterval))
	defer timer.Stop()

	for j.await(timer) {
		timer.Reset(now.UntilTick(checkInterval))
		j.fail(task())
	}
}

// await waits for a timer. It returns false if the journal is closed or fails first.
func (j *Journal) await(timer *time.Timer) bool {
	select {
	case <-timer.C:
		return true
	case <-j.open.Done():
		return false
	case <-j.failure.done:
		return false
	}
}

// fail fails the journal unless err is nil.
func (j *Journal) fail(err error) {
	if err != nil {
		j.failure.set(fmt.Errorf("disk: %w", err))
	}
}

// Close implements journal.Journal. The directory of a failed journal stays locked until the
// process exits, because a write to it may still be in progress.
func (j *Journal) Close() error {
	j.close()

	// A write to a failed disk can hang, so shut down in a goroutine, and stop waiting for it if
	// the journal has failed.
	j.once.Do(func() { go j.shutdown() })
	select {
	case <-j.ended:
		return j.err
	case <-j.failure.done:
		if err := j.failure.get(); !errors.Is(err, errClosed) {
			return err
		}
		<-j.ended // shutdown itself has set errClosed, and has only the files left to close
		return j.err
	}
}

// shutdown waits for the goroutines, syncs the log and closes the files. Unless the journal has
// failed, it then frees the directory's lock and closes j.ended.
func (j *Journal) shutdown() {
	j.running.Wait()
	j.crash.close()

	if j.failure.get() == nil {
		j.fail(j.syncLog(j.queue.durableUpTo()))
		j.fail(j.index.sync())
	}
	if j.failure.get() != nil {
		_ = j.closeFiles() // Close returns the failure
		return
	}

	j.log.trim()
	j.failure.set(errClosed)

	j.head.mu.Lock() // SetAside or a compaction may still be using the directory
	defer j.head.mu.Unlock()
	j.err = errors.Join(j.closeFiles(), j.lock.Close())
	close(j.ended)
}

func (j *Journal) closeFiles() error { return errors.Join(j.log.close(), j.index.close()) }

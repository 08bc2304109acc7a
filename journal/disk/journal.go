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
	// process crash loses nothing. A power loss may lose the last 50 ms, or the last 50 ms of a
	// process that had just crashed. Only library clients learn of that, so use Sync if the group
	// has stock clients, or calls or is called by other groups.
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

	background     context.Context // of the background goroutines; canceled by Close
	stopBackground context.CancelFunc
	running        sync.WaitGroup // counts the background goroutines
	shutdownOnce   sync.Once
	unlocked       chan struct{} // closed when shutdown has freed the directory's lock
	closeErr       error         // result of Close; set before unlocked is closed
}

// Durability implements journal.Journal.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) Durability() journal.Durability { return j.head.durability }

// Load implements journal.Journal. It returns the owner, the incarnations, the checkpoint and the
// records. It first waits until all appended records are durable, so that the result includes them.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) Load() (journal.Contents, error) {
	if err := j.queue.flush(); err != nil {
		return journal.Contents{}, err
	}

	// Read the last record's number first, and the state second. Suppose that Load read the state
	// first, and another goroutine then reset the journal and appended records. Load would return
	// the old state together with those new records.
	last := j.queue.durableUpTo()
	owner, s := j.head.read()

	contents := journal.Contents{Owner: owner, Incarnations: slices.Clone(s.Incarnations), Corrupt: j.corrupt}
	if contents.IsEmpty() {
		return contents, nil
	}

	contents.Records = j.dir.records(s.CompactedTo, last)
	if s.Checkpoint != nil {
		contents.Copied = j.dir.isCopy(s.Checkpoint)
		contents.Checkpoint = func() (journal.File, error) { return j.dir.openCheckpoint(s.Checkpoint.Number) }
	}
	return contents, nil
}

// Reset implements journal.Journal. It replaces the state with checkpoint and incarnation, and
// discards all records. checkpoint must be nil or come from j.NewCheckpoint. Reset returns a
// *journal.OwnerError if the journal has another owner.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) Reset(owner journal.Owner, incarnation uint64, checkpoint journal.CheckpointWriter) error {
	if checkpoint == nil {
		return j.head.reset(owner, incarnation, nil)
	}

	// The state can refer only to a file in this journal's own directory.
	c, ok := checkpoint.(*checkpointWriter)
	if !ok || c.j != j {
		return errors.New("disk: reset: the checkpoint belongs to another journal")
	}
	file, err := c.finish()
	if err != nil {
		return err
	}

	// A reset that fails with an I/O error may still have stored the new state. If c.Close then
	// removed the file, that state would have no checkpoint. So c.Close may remove the file only if
	// the reset was refused before it wrote anything.
	err = j.head.reset(owner, incarnation, file)
	wasRefused := errors.As(err, new(*journal.OwnerError))
	c.keepFile = !wasRefused

	j.ballast.restoreAfter(err) // the discarded records may have freed enough space
	return err
}

// AddIncarnation implements journal.Journal.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) AddIncarnation(incarnation uint64) error { return j.head.addIncarnation(incarnation) }

// Append implements journal.Journal.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) Append(parts ...[]byte) uint64 { return j.queue.add(parts) }

// RequestSync implements journal.Journal.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) RequestSync() { j.queue.requestSync() }

// WaitDurable implements journal.Journal.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) WaitDurable(ctx context.Context, above uint64) (uint64, error) {
	return j.queue.waitDurable(ctx, above)
}

// Synced implements journal.Journal. It returns a number up to which the records survive a power
// loss.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) Synced() uint64 {
	// A record counts only if it is synced and its file is still in place. The index shows that it
	// is synced. The queue shows that the guard has checked the file. Either can be ahead of the
	// other.
	return min(j.index.upTo.Load(), j.queue.durableUpTo())
}

// NewCheckpoint implements journal.Journal.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) NewCheckpoint() (journal.CheckpointWriter, error) {
	if err := j.failure.get(); err != nil {
		return nil, err
	}

	_, s := j.head.read()
	c, err := newCheckpointWriter(j, s.ResetAt, j.lastCheckpoint.Add(1))
	if err != nil {
		return nil, err // a nil c would be a non-nil interface value
	}
	return c, nil
}

// Full reports whether the disk filled up and the journal is using its 64 MiB reserve. Committing a
// checkpoint compacts the log and restores the reserve if possible. If the reserve runs out first,
// the journal fails.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) Full() bool { return j.ballast.freed.Load() }

// start starts the background goroutines, which Close stops.
func (j *Journal) start() {
	j.background, j.stopBackground = context.WithCancel(context.Background())
	j.unlocked = make(chan struct{})
	j.running.Go(j.writeLoop)
	j.running.Go(j.flushLoop)

	// Each periodic loop has its own goroutine, or a slow sync of the index would delay the
	// detection of a changed file.
	j.running.Go(func() { j.repeat(j.guard.checkAll) })
	j.running.Go(func() { j.repeat(j.index.sync) })
}

// writeLoop writes the queued entries to the log. On each sync request it writes all of them as one
// batch (group commit), and marks them as durable. A failed write fails the journal. writeLoop
// returns after Close, or when the journal fails.
func (j *Journal) writeLoop() {
	var spare []entry // the previous batch, whose array the queue reuses
	for open := true; open; {
		select {
		case <-j.queue.syncRequested:
		case <-j.background.Done(): // write the remaining entries, and then return
			open = false
		case <-j.failure.done:
			return
		}

		// In Sync mode the write below also syncs the entries. Stop the timer, or it would wake
		// flushLoop to sync them again.
		if j.Durability() == Sync {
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

// write makes entries durable. It passes them to the operating system, and in Sync mode it also
// syncs them. It then checks that the written files are still in place. last is the number of the
// last entry.
func (j *Journal) write(entries []entry, last uint64) error {
	// Another goroutine may have failed the journal, for example because its directory was
	// replaced. The files must then stay as they are.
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
	// these entries.
	return j.guard.checkWritten()
}

// syncLog syncs the log, and then stores upTo in the durable index. The records up to the number
// upTo must have been written already.
//
// The order matters. If the index were stored first, a power loss could leave a log that ends
// before upTo, and Open would report that log as corrupt.
func (j *Journal) syncLog(upTo uint64) error {
	if err := j.log.sync(); err != nil {
		return fmt.Errorf("write log: %w", err)
	}
	return j.index.set(upTo)
}

// flushLoop syncs each record within flushInterval of its Append. That limits what a power loss can
// destroy in two cases: no caller requests a sync, or the durability is Async. It returns after
// Close, or when the journal fails.
func (j *Journal) flushLoop() {
	for j.await(j.queue.flushTimer) {
		j.queue.stopFlushTimer() // so that the next Append starts the timer again

		// Have writeLoop write the queued entries, and wait for that. The context ends the wait on
		// Close. writeLoop may then have exited without taking the last entries, so this goroutine
		// would wait forever, and Close would wait for this goroutine.
		if j.queue.flushContext(j.background) != nil {
			return
		}

		// In Async mode writeLoop has only passed the records to the operating system, so sync them
		// here.
		if j.Durability() == Async {
			j.fail(j.syncLog(j.queue.durableUpTo()))
		}
	}
}

// repeat calls check every checkInterval until the journal is closed or fails, even if the journal
// is idle. An error from check fails the journal.
func (j *Journal) repeat(check func() error) {
	// UntilNextPeriod aligns the timer with the process's other periodic loops, which saves
	// wake-ups.
	systemClock := clock.System()
	timer := time.NewTimer(systemClock.UntilNextPeriod(checkInterval))
	defer timer.Stop()

	for j.await(timer) {
		timer.Reset(systemClock.UntilNextPeriod(checkInterval))
		j.fail(check())
	}
}

// await waits for a timer. It returns false if the journal is closed or fails first.
func (j *Journal) await(timer *time.Timer) bool {
	select {
	case <-timer.C:
		return true
	case <-j.background.Done():
		return false
	case <-j.failure.done:
		return false
	}
}

// fail makes err the permanent error of the journal, unless err is nil or the journal has failed
// already.
func (j *Journal) fail(err error) {
	if err != nil {
		j.failure.set(fmt.Errorf("disk: %w", err))
	}
}

// Close implements journal.Journal. It syncs all appended records, closes the files, and unlocks
// the directory.
//
// If the journal has failed, Close returns that error. The directory then stays locked until the
// process exits, because a write to it may still be in progress.
func (j *Journal) Close() error {
	j.stopBackground()

	// shutdown waits for the background goroutines, and one of them may hang in a write to a failed
	// disk. So run shutdown in its own goroutine, and stop waiting for it if the journal fails.
	j.shutdownOnce.Do(func() { go j.shutdown() })
	select {
	case <-j.unlocked:
		return j.closeErr
	case <-j.failure.done:
		if err := j.failure.get(); !errors.Is(err, errClosed) {
			return err
		}

		// The journal has not failed: shutdown itself has set errClosed, and is about to finish.
		<-j.unlocked
		return j.closeErr
	}
}

// shutdown waits for the goroutines, syncs the log and closes the files. Unless the journal has
// failed, it then frees the directory's lock and closes j.unlocked.
func (j *Journal) shutdown() {
	j.running.Wait()
	j.crash.close()

	// Sync what the background goroutines have left unsynced: the last records in Async mode, and
	// the index in both modes.
	if j.failure.get() == nil {
		j.fail(j.syncLog(j.queue.durableUpTo()))
		j.fail(j.index.sync())
	}

	// A failed journal keeps the lock, because a write to the directory may still be in progress.
	if j.failure.get() != nil {
		_ = j.closeFiles() // Close returns the failure
		return
	}

	j.log.freeUnusedSpace()
	j.failure.set(errClosed) // later calls return this error

	// Wait for a SetAside, Reset or Commit that is still using the directory. Once the directory is
	// unlocked, another process may open it.
	j.head.mu.Lock()
	defer j.head.mu.Unlock()
	j.closeErr = errors.Join(j.closeFiles(), j.lock.Close())
	close(j.unlocked)
}

func (j *Journal) closeFiles() error { return errors.Join(j.log.close(), j.index.close()) }

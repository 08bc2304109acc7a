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

// flushInterval bounds the delay until a record is synced and the durable index is updated.
const flushInterval = 50 * time.Millisecond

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
	store          *store
	index          *durableIndex
	crash          crashFile
	lastCheckpoint atomic.Uint64 // highest checkpoint number used
	synced         atomic.Uint64 // see Synced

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
	owner, s := j.head.read()
	p := journal.Contents{Owner: owner, Incarnations: slices.Clone(s.Incarnations), Corrupt: j.corrupt}
	if p.IsEmpty() {
		return p, nil
	}
	p.Records = j.store.payloads(s.CompactedTo)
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
	err = j.head.reset(owner, incarnation, file)
	c.committed = !errors.As(err, new(*journal.OwnerError))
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
func (j *Journal) Synced() uint64 { return j.synced.Load() }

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
	j.running.Go(j.watchStorage)
}

// writeLoop implements group commit: on each sync request it writes all queued entries together.
func (j *Journal) writeLoop() {
	var spare []entry
	w := writer{store: j.store}
	for open := true; open; {
		select {
		case <-j.queue.syncRequested:
		case <-j.open.Done():
			open = false
		case <-j.failure.done:
			return
		}
		var entries []entry
		entries, w.next = j.queue.take(spare)
		if len(entries) > 0 {
			if !w.writeAll(entries) {
				return
			}
			if err := j.guard.checkWritten(); err != nil {
				j.failure.set(err)
				return
			}
			j.queue.setDurable(w.next - 1)
		}
		clear(entries)
		spare = entries
	}
}

// flushLoop syncs records within flushInterval even without a request, and updates the index.
func (j *Journal) flushLoop() {
	for {
		select {
		case <-j.queue.filled:
		case <-j.open.Done():
			return
		}
		select {
		case <-time.After(flushInterval / 2): // leave time for the sync itself
		case <-j.open.Done():
			return
		}
		if j.queue.flush() != nil {
			return
		}
		j.updateIndex()
	}
}

// updateIndex syncs the written records and stores their highest number in the durable index.
func (j *Journal) updateIndex() {
	upTo := j.queue.durableUpTo()
	err := error(nil)
	if j.Durability() == Async {
		err = j.store.wal.sync()
	}
	if err == nil {
		err = j.index.set(upTo)
	}
	if err != nil {
		j.failure.set(fmt.Errorf("disk: %w", err))
		return
	}
	j.synced.Store(upTo)
}

// Close implements journal.Journal. The directory of a failed journal stays locked until the
// process exits, because the storage engine may still write to it.
func (j *Journal) Close() error {
	j.close()
	j.once.Do(func() { go j.shutdown() })
	select {
	case <-j.ended:
		return j.err
	case <-j.failure.done:
		if err := j.failure.get(); !errors.Is(err, errClosed) {
			return err
		}
		<-j.ended
		return j.err
	}
}

func (j *Journal) shutdown() {
	j.running.Wait()
	j.crash.close()
	if j.failure.get() == nil {
		j.updateIndex()
	}
	if j.failure.get() != nil {
		return
	}
	j.store.closing.Lock()
	defer j.store.closing.Unlock()
	err := errors.Join(j.store.db.Close(), j.index.close(), j.lock.Close())
	j.failure.set(errClosed)
	j.err = err
	close(j.ended)
}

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

// What Open is given.
const (
	// Async lets a replica acknowledge only what the system has, so that the death of processes
	// alone loses nothing. Nobody waits for the disk, which has it 50 ms later.
	Async = journal.Async
	// Sync lets a replica acknowledge only what is durable.
	Sync = journal.Sync
)

// flushEvery is for how long what was appended may not be durable, and for how long what is durable
// may not be marked as that.
const flushInterval = 50 * time.Millisecond

var errClosed = errors.New("disk: the journal is closed")

// Journal is a journal in a directory. Open makes it.
type Journal struct {
	dir     directory
	failure *failure
	corrupt error // why the former state was put aside
	ballast *ballast
	guard   *guard
	lock    io.Closer

	head           *head
	queue          *queue
	store          *store
	index          *durableIndex
	crash          crashFile
	lastCheckpoint atomic.Uint64 // the highest number of a cut

	open    context.Context // until Close
	close   context.CancelFunc
	running sync.WaitGroup
	once    sync.Once
	ended   chan struct{}
	err     error // of Close
}

// Durability implements journal.Journal.
func (j *Journal) Durability() journal.Durability { return j.head.durability }

// Past implements journal.Journal. What was appended before is in it.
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

// Begin implements journal.Journal.
func (j *Journal) Reset(owner journal.Owner, incarnation uint64, checkpoint journal.CheckpointWriter) error {
	if checkpoint == nil {
		return j.head.reset(owner, incarnation, nil)
	}
	c, ok := checkpoint.(*checkpointWriter)
	if !ok || c.j != j {
		return errors.New("disk: the cut isn't this journal's")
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

// Continue implements journal.Journal.
func (j *Journal) AddIncarnation(incarnation uint64) error { return j.head.addIncarnation(incarnation) }

// Append implements journal.Journal.
func (j *Journal) Append(parts ...[]byte) uint64 { return j.queue.add(parts) }

// Sync implements journal.Journal.
func (j *Journal) RequestSync() { j.queue.requestSync() }

// Durable implements journal.Journal.
func (j *Journal) WaitDurable(ctx context.Context, above uint64) (uint64, error) {
	return j.queue.waitDurable(ctx, above)
}

// Cut implements journal.Journal.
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

// Full says that the disk was full, and that the journal lives on what it had kept back for that:
// 64 MiB. A cut frees the log, and keeps room back again if there is some; else the journal will
// fail.
func (j *Journal) Full() bool { return j.ballast.released.Load() }

// start starts the goroutines that write what is appended, and that see it become durable.
func (j *Journal) start() {
	j.open, j.close = context.WithCancel(context.Background())
	j.ended = make(chan struct{})
	j.running.Go(j.writeLoop)
	j.running.Go(j.flushLoop)
	j.running.Go(j.watchStorage)
}

// write writes what was appended, in groups: nobody counts on what isn't written, so it waits until
// somebody wants that, and takes all that has come meanwhile.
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
		if entries, w.next = j.queue.take(spare); len(entries) > 0 {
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

// flushes makes durable what was appended a while ago, whether somebody wants that or not. It marks
// that, too.
func (j *Journal) flushLoop() {
	for {
		select {
		case <-j.queue.filled:
		case <-j.open.Done():
			return
		}
		select {
		case <-time.After(flushInterval / 2): // to sync takes some time, too
		case <-j.open.Done():
			return
		}
		if j.queue.flush() != nil {
			return
		}
		j.updateIndex()
	}
}

// marks makes durable what is written, and marks it.
func (j *Journal) updateIndex() {
	upTo, err := j.queue.durableUpTo(), error(nil)
	if j.Durability() == Async {
		err = j.store.wal.sync()
	}
	if err == nil {
		err = j.index.set(upTo)
	}
	if err != nil {
		j.failure.set(fmt.Errorf("disk: %w", err))
	}
}

// Close implements journal.Journal. The directory of a journal that has failed stays locked until
// the process ends, since what is beneath may still write there.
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

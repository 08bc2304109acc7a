package disk

import (
	"bufio"
	"encoding/binary"
	"errors"
	"sync"
	"sync/atomic"
	"time"

	"github.com/cockroachdb/pebble/v2/record"
	"github.com/cockroachdb/pebble/v2/vfs"
)

const (
	segmentSize     = 16 << 20  // bytes after which the next record starts a new segment
	writeBufferSize = 256 << 10 // package record alone would make a system call for every 32 KiB
)

// logWriter writes the segments and the metadata in log/. Only sync may be called concurrently with
// the other methods. After an error, the writer must only be closed.
type logWriter struct {
	dir         directory
	guard       *guard
	segmentSize int64

	last    uint64         // number of the last appended record
	records *record.Writer // writes to buf
	buf     *bufio.Writer  // writes to file
	number  [numberSize]byte

	flushed         atomic.Uint64 // number of the last record that this writer has flushed
	syncs, syncTime atomic.Int64  // see journal.Stats

	mu      sync.Mutex // guards the fields below; held during a sync
	file    vfs.File   // the last segment
	synced  uint64     // flushed when the last sync began
	syncErr error      // the result of that sync
}

// sealLog syncs the log that Open has found, after truncating its last segment at end. A process
// that crashed may have left records and metadata only in the page cache. If a power loss dropped
// them later, the next segment would follow a gap, or the previous metadata would refer to files
// that Open has removed.
func (d directory) sealLog(end logEnd) error {
	if hasSegment := end.segment != 0; hasSegment {
		f, err := d.fs.OpenReadWrite(d.join(logName, end.segment.name()), vfs.WriteCategoryUnspecified)
		if err != nil {
			return err
		}

		// Free the preallocated space, or each restart of a crash loop would keep a whole segment's
		// worth of it.
		resize(f, end.offset)
		if err := errors.Join(f.Sync(), f.Close()); err != nil {
			return err
		}
	}
	return d.sync(logName)
}

// newLogWriter returns a writer that continues the log after the record with the number last. The
// caller must have called sealLog. The writer always starts a new segment. If a file with that
// segment's name exists, it holds no valid record, and is replaced.
func newLogWriter(d directory, g *guard, last uint64, segmentSize int64) (*logWriter, error) {
	w := &logWriter{
		dir: d, guard: g, segmentSize: segmentSize, last: last, buf: bufio.NewWriterSize(nil, writeBufferSize),
	}
	if err := w.startSegment(); err != nil {
		return nil, err
	}
	return w, nil
}

// write passes entries to the operating system. It syncs only for a metadata change or a new
// segment.
func (w *logWriter) write(entries []entry) error {
	for _, e := range entries {
		// A metadata change is logged as an empty record, so that the log's numbers have no gaps.
		if err := w.append(e.record); err != nil {
			return err
		}
		if e.change != nil {
			if err := w.apply(e.change); err != nil {
				return err
			}
		}
	}
	return w.flush()
}

// append buffers the next record, which consists of its number and the concatenation of parts. If
// the current segment is full, append first starts a new one.
func (w *logWriter) append(parts [][]byte) error {
	// Sync a full segment before creating the next, so that only the last can have a torn tail.
	if w.records.Size() >= w.segmentSize {
		if err := w.flushAndSync(); err != nil {
			return err
		}
		if err := w.guard.checkAround(w.startSegment); err != nil {
			return err
		}
	}

	out, err := w.records.Next()
	if err != nil {
		return err
	}

	w.last++
	binary.BigEndian.PutUint64(w.number[:], w.last)
	if _, err := out.Write(w.number[:]); err != nil {
		return err
	}
	for _, part := range parts {
		if _, err := out.Write(part); err != nil {
			return err
		}
	}
	return nil
}

// apply syncs the earlier records and then stores the metadata change c, before any later record is
// written. Otherwise a crash could leave the records that follow a Reset together with the state
// from before that Reset.
func (w *logWriter) apply(c *change) error {
	if err := w.flushAndSync(); err != nil {
		return err
	}
	if c.state == nil { // the metadata is unchanged, and only the sync was needed
		return nil
	}
	return w.guard.checkAround(func() error { return w.dir.writeState(*c.state) })
}

// startSegment creates the next segment, and closes the current one, which must be synced.
func (w *logWriter) startSegment() error {
	f, err := w.dir.fs.Create(w.dir.join(logName, segment(w.last+1).name()), vfs.WriteCategoryUnspecified)
	if err != nil {
		return err
	}

	// Give the file its full size now. A sync is faster if it does not have to allocate blocks or
	// to update the size.
	_ = f.Preallocate(0, w.segmentSize) // if the disk is full, a write reports that
	resize(f, w.segmentSize)

	// Syncing a file does not sync its name, so a power loss could otherwise drop the whole
	// segment.
	if err := w.dir.sync(logName); err != nil {
		return errors.Join(err, f.Close())
	}

	w.buf.Reset(f)
	w.records = record.NewWriter(w.buf)

	w.mu.Lock()
	defer w.mu.Unlock()
	previous := w.file
	w.file = f
	if previous == nil { // this is the writer's first segment
		return nil
	}
	return previous.Close()
}

// flush passes the buffered records to the operating system.
func (w *logWriter) flush() error {
	if err := w.records.Flush(); err != nil { // also flushes buf
		return err
	}
	w.flushed.Store(w.last)
	return nil
}

func (w *logWriter) flushAndSync() error {
	if err := w.flush(); err != nil {
		return err
	}
	return w.sync()
}

// sync makes the flushed records survive a power loss.
func (w *logWriter) sync() error {
	w.mu.Lock()
	defer w.mu.Unlock()

	// Keep returning the error of a failed sync. The kernel reports a lost write only once, so
	// another sync would appear to succeed.
	if w.syncErr != nil {
		return w.syncErr
	}

	// Read the number before the sync, which may miss the records that are flushed meanwhile.
	flushed := w.flushed.Load()
	if flushed == w.synced { // nothing has been written since the last sync
		return nil
	}

	began := time.Now()
	w.syncErr = w.file.SyncData()
	w.synced = flushed
	w.syncTime.Add(int64(time.Since(began)))
	w.syncs.Add(1)
	return w.syncErr
}

// trim frees the space that was preallocated for the last segment, and is still unused.
func (w *logWriter) trim() { resize(w.file, w.records.Size()) }

func (w *logWriter) close() error { return w.file.Close() }

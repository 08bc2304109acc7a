package disk

import (
	"bufio"
	"errors"
	"fmt"
	"hash"
	"hash/crc32"
	"io"
	"slices"
	"strconv"
	"strings"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/understudy-rpc/understudy/journal"
)

const checkpointsName = "checkpoints"

func checkpointName(number uint64) string { return strconv.FormatUint(number, 10) + ".checkpoint" }

// checkpointWriter writes a checkpoint to its own file. The journal's state refers to the file only
// once the file is complete and synced.
type checkpointWriter struct {
	j       *Journal
	resetAt uint64 // state.ResetAt when the checkpoint was started
	number  uint64

	file     vfs.File
	buf      *bufio.Writer
	crc      hash.Hash32
	size     int64
	err      error // first write error, which invalidates the file
	finished bool  // the file is closed
	keepFile bool  // the state may refer to the file, so Close must not remove it
}

// newCheckpointWriter creates the file for the checkpoint with the given number. resetAt is the
// current state.ResetAt, with which Commit detects a later Reset.
func newCheckpointWriter(j *Journal, resetAt, number uint64) (*checkpointWriter, error) {
	f, err := j.dir.fs.Create(j.dir.join(checkpointsName, checkpointName(number)), vfs.WriteCategoryUnspecified)
	if err != nil {
		return nil, fmt.Errorf("disk: %w", err)
	}

	// Sync incrementally, so that a large checkpoint does not stall the log's next fsync.
	f = vfs.NewSyncingFile(f, vfs.SyncingFileOptions{BytesPerSync: 1 << 20})
	return &checkpointWriter{
		j: j, resetAt: resetAt, number: number, file: f, buf: bufio.NewWriterSize(f, 64<<10),
		crc: crc32.New(castagnoli),
	}, nil
}

// Write implements journal.CheckpointWriter. It fails after Commit, Reset or Close, and after any
// earlier write error.
func (c *checkpointWriter) Write(b []byte) (int, error) {
	if c.finished {
		return 0, errors.New("disk: write checkpoint: already finished")
	}

	_, _ = c.crc.Write(b) // a hash never fails
	n, err := c.buf.Write(b)
	c.size += int64(n)
	c.setErr(err)
	return n, c.err
}

// setErr records err, unless it is nil or c has failed already.
func (c *checkpointWriter) setErr(err error) {
	if err != nil && c.err == nil {
		c.err = fmt.Errorf("disk: write checkpoint: %w", err)
	}
}

// Read implements journal.CheckpointWriter. It opens the bytes written so far for reading.
func (c *checkpointWriter) Read() (journal.File, error) {
	// The reader opens the file separately, so it would miss the buffered bytes.
	if !c.finished {
		c.setErr(c.buf.Flush())
	}
	if c.err != nil {
		return nil, c.err
	}
	return c.j.dir.openCheckpoint(c.number)
}

// Commit implements journal.CheckpointWriter. It makes this file the journal's checkpoint, and
// discards the records up to the number upTo. It fails if the journal has no state, or has been
// reset since the checkpoint was started.
func (c *checkpointWriter) Commit(upTo uint64) error {
	file, err := c.finish()
	if err != nil {
		return err
	}

	// A commit that fails with an I/O error may still have stored the new state. If Close then
	// removed the file, that state would have no checkpoint. So Close may remove the file only if
	// the commit was refused before it wrote anything.
	err = c.j.head.commitCheckpoint(c.resetAt, file, upTo)
	wasRefused := errors.Is(err, errEmpty) || errors.Is(err, errReplaced)
	c.keepFile = !wasRefused

	c.j.ballast.restoreAfter(err) // the discarded records may have freed enough space
	return err
}

// finish makes the file survive a power loss, by syncing the file and its directory. It closes the
// file even after an error. It returns the file's description for the journal's state, and the
// first error that c has met. A repeated call returns the same results.
func (c *checkpointWriter) finish() (*checkpointFile, error) {
	if !c.finished {
		c.finished = true
		c.setErr(c.buf.Flush())
		if c.err == nil {
			c.setErr(c.file.Sync())
		}
		c.setErr(c.file.Close())
		if c.err == nil {
			c.setErr(c.j.dir.sync(checkpointsName))
		}
	}

	id := fileID(c.j.dir.join(checkpointsName, checkpointName(c.number)))
	return &checkpointFile{Number: c.number, Size: c.size, CRC: c.crc.Sum32(), FileID: id}, c.err
}

// isCopy reports whether the checkpoint's file is not the one that the journal wrote, as after an
// operator has restored the directory from a backup. It returns false if either ID is unknown.
func (d directory) isCopy(c *checkpointFile) bool {
	id := fileID(d.join(checkpointsName, checkpointName(c.Number)))
	return c.FileID != "" && id != "" && id != c.FileID
}

// Close implements journal.CheckpointWriter. It closes the file, and removes it unless a Commit or
// a Reset may have stored it in the state. It always returns nil.
func (c *checkpointWriter) Close() error {
	if !c.finished {
		c.finished = true
		c.setErr(errors.New("closed")) // a later Commit must not accept the incomplete file
		_ = c.file.Close()
	}

	if !c.keepFile {
		c.keepFile = true // so that a second Close does nothing
		c.j.dir.removeCheckpoint(c.number)
	}
	return nil
}

// openCheckpoint opens the checkpoint with the given number for reading.
func (d directory) openCheckpoint(number uint64) (journal.File, error) {
	f, err := d.fs.Open(d.join(checkpointsName, checkpointName(number)), vfs.SequentialReadsOption)
	if err != nil {
		return nil, fmt.Errorf("open checkpoint: %w", err)
	}
	info, err := f.Stat()
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return file{f, info.Size()}, nil
}

// file is an open checkpoint. It implements journal.File.
type file struct {
	vfs.File
	size int64
}

// Size implements journal.File.
func (f file) Size() int64 { return f.size }

// removeCheckpoint removes an unreferenced checkpoint. If that fails, the next Open retries.
func (d directory) removeCheckpoint(number uint64) {
	_ = d.fs.Remove(d.join(checkpointsName, checkpointName(number)))
}

// verifyCheckpoint reads a checkpoint's file, and returns an error unless it has the size and the
// CRC in c.
func (d directory) verifyCheckpoint(c *checkpointFile) error {
	f, err := d.openCheckpoint(c.Number)
	if err != nil {
		return err
	}
	defer f.Close()

	crc := crc32.New(castagnoli)
	size, err := io.Copy(crc, io.NewSectionReader(f, 0, f.Size()))
	if err != nil {
		return err
	}
	if size != c.Size || crc.Sum32() != c.CRC {
		return fmt.Errorf("checkpoint %s has the wrong size or checksum", checkpointName(c.Number))
	}
	return nil
}

// pruneCheckpoints removes all checkpoint files except kept, which may be nil. Such files remain
// after a crash. It returns the highest number that it has found, so that the journal does not
// reuse a file name.
func (d directory) pruneCheckpoints(kept *checkpointFile) (highest uint64, err error) {
	names, err := d.fs.List(d.join(checkpointsName))
	if err != nil {
		return 0, err
	}

	slices.Sort(names) // makes the order of the removals deterministic
	for _, name := range names {
		number, err := strconv.ParseUint(strings.TrimSuffix(name, ".checkpoint"), 10, 64)
		if err != nil || name != checkpointName(number) {
			continue // not a checkpoint file
		}
		highest = max(highest, number)
		if kept == nil || number != kept.Number {
			d.removeCheckpoint(number)
		}
	}
	return highest, nil
}

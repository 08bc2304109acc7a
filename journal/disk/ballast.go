package disk

import (
	"errors"
	"sync/atomic"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// ballast is a file that reserves disk space. It is deleted when a write finds the disk full, so
// that the write can be retried instead of failing the journal.
type ballast struct {
	dir   directory   // accessed directly, without the disk-full handling that wrapFS adds
	freed atomic.Bool // the disk was full, so the file does not exist
}

const (
	ballastName = "BALLAST"
	ballastSize = 64 << 20
)

// wrapFS returns a file system that deletes the ballast and retries when an operation finds the
// disk full.
func (b *ballast) wrapFS() vfs.FS {
	return vfs.OnDiskFull(b.dir.fs, func() {
		b.freed.Store(true)
		_ = b.dir.fs.Remove(b.dir.join(ballastName))
	})
}

// reserve creates the ballast and allocates its disk space. If the disk is full or does not support
// preallocation, reserve leaves no file and returns nil. It sets b.freed if the disk is full, and
// clears it otherwise.
func (b *ballast) reserve() error {
	// Preallocate even if the file exists: copying a directory does not copy reserved disk space.
	f, err := b.dir.fs.OpenReadWrite(b.dir.join(ballastName), vfs.WriteCategoryUnspecified)
	if err == nil {
		err = errors.Join(f.Preallocate(0, ballastSize), f.Close())
	}

	full := errors.Is(err, syscall.ENOSPC)
	b.freed.Store(full)

	// The journal works without a ballast. A partly allocated one would only take the last free
	// space.
	if full || errors.Is(err, syscall.EOPNOTSUPP) {
		_ = b.dir.fs.Remove(b.dir.join(ballastName))
		return nil
	}
	return err
}

// restoreAfter tries to recreate a deleted ballast. The journal calls it after a Reset or a Commit,
// because those free disk space by discarding records. updateErr is the result of the Reset or
// Commit. A failed one has freed nothing, so restoreAfter then does nothing.
func (b *ballast) restoreAfter(updateErr error) {
	if updateErr == nil && b.freed.Load() {
		_ = b.reserve() // if the disk is still full, the next call tries again
	}
}

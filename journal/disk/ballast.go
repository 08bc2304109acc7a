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
	dir   directory // accessed directly, without the disk-full handling that wrapFS adds
	freed atomic.Bool
}

const (
	ballastName = "BALLAST"
	ballastSize = 64 << 20
)

// wrapFS returns a file system that frees the ballast when the disk is full.
func (b *ballast) wrapFS() vfs.FS {
	return vfs.OnDiskFull(b.dir.fs, func() {
		b.freed.Store(true)
		_ = b.dir.fs.Remove(b.dir.join(ballastName))
	})
}

// reserve allocates the ballast. It does nothing if the disk is full or cannot preallocate.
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

// restore recreates a deleted ballast file after a journal update, which may have freed disk space.
// change is the update's error; restore does nothing unless it is nil.
func (b *ballast) restore(change error) {
	if change == nil && b.freed.Load() {
		_ = b.reserve() // on failure, the next call of restore tries again
	}
}

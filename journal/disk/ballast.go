package disk

import (
	"errors"
	"sync/atomic"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// room is what is kept back for a full disk: a write that finds none has this much, once. Without
// it the first one would end the journal.
type ballast struct {
	dir      directory // beneath what asks for the room
	released atomic.Bool
}

const (
	ballastName = "BALLAST"
	ballastSize = 64 << 20
)

// given returns files whose writes have the room if there is no other.
func (b *ballast) wrapFS() vfs.FS {
	return vfs.OnDiskFull(b.dir.fs, func() {
		b.released.Store(true)
		_ = b.dir.fs.Remove(b.dir.join(ballastName))
	})
}

// keep keeps room back, if there is some. Where a file can't have blocks without bytes there is
// none.
func (b *ballast) reserve() error {
	// One that is there may be a copy, which has no blocks.
	f, err := b.dir.fs.OpenReadWrite(b.dir.join(ballastName), vfs.WriteCategoryUnspecified)
	if err == nil {
		err = errors.Join(f.Preallocate(0, ballastSize), f.Close())
	}
	full := errors.Is(err, syscall.ENOSPC)
	b.released.Store(full)
	if full || errors.Is(err, syscall.EOPNOTSUPP) {
		_ = b.dir.fs.Remove(b.dir.join(ballastName))
		return nil
	}
	return err
}

// returns keeps room back again after a change that has freed some.
func (b *ballast) restore(change error) {
	if change == nil && b.released.Load() {
		_ = b.reserve() // the next change tries again
	}
}

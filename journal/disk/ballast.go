package disk

import (
	"errors"
	"sync/atomic"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// room is what is kept back for a full disk: a write that finds none has this much, once. Without
// it the first one would end the journal.
type room struct {
	folder folder // beneath what asks for the room
	gone   atomic.Bool
}

const (
	ballastName = "BALLAST"
	ballastSize = 64 << 20
)

// given returns files whose writes have the room if there is no other.
func (r *room) given() vfs.FS {
	return vfs.OnDiskFull(r.folder.fs, func() {
		r.gone.Store(true)
		_ = r.folder.fs.Remove(r.folder.at(ballastName))
	})
}

// keep keeps room back, if there is some. Where a file can't have blocks without bytes there is
// none.
func (r *room) keep() error {
	// One that is there may be a copy, which has no blocks.
	f, err := r.folder.fs.OpenReadWrite(r.folder.at(ballastName), vfs.WriteCategoryUnspecified)
	if err == nil {
		err = errors.Join(f.Preallocate(0, ballastSize), f.Close())
	}
	full := errors.Is(err, syscall.ENOSPC)
	r.gone.Store(full)
	if full || errors.Is(err, syscall.EOPNOTSUPP) {
		_ = r.folder.fs.Remove(r.folder.at(ballastName))
		return nil
	}
	return err
}

// returns keeps room back again after a change that has freed some.
func (r *room) returns(change error) {
	if change == nil && r.gone.Load() {
		_ = r.keep() // the next change tries again
	}
}

//go:build powercut

package disk

import (
	"errors"
	"os"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/understudy-rpc/understudy/internal/testutil/powercut"
)

// newFS returns a file system that records which data in dir a power loss would preserve.
func newFS(dir string) (vfs.FS, error) {
	r, err := powercut.NewRecorder(dir)
	return recorded{vfs.Default, r}, err
}

// recorded is a file system that records syncs, so that a test can simulate a power loss.
type recorded struct {
	vfs.FS
	r *powercut.Recorder
}

// wrapFile takes the results of opening a file for writing. It returns err if that is not nil, and
// otherwise a file that records its syncs.
func (l recorded) wrapFile(f vfs.File, name string, err error) (vfs.File, error) {
	if err != nil {
		return nil, err
	}
	return &recordedFile{File: f, r: l.r, number: l.r.Number(name)}, nil
}

// Create implements vfs.FS. It records the new file, and later its syncs.
func (l recorded) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := l.FS.Create(name, c)
	if err == nil {
		err = l.r.Created(name)
	}
	return l.wrapFile(f, name, err)
}

// OpenReadWrite implements vfs.FS. It records the file's creation if the file is new, and later its
// syncs.
func (l recorded) OpenReadWrite(name string, c vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	f, err := l.FS.OpenReadWrite(name, c, opts...)
	if err == nil && l.r.Number(name) == 0 { // the recorder does not know the file, so it is new
		err = l.r.Created(name)
	}
	return l.wrapFile(f, name, err)
}

// OpenDir implements vfs.FS. The result records the directory's syncs.
func (l recorded) OpenDir(name string) (vfs.File, error) {
	f, err := l.FS.OpenDir(name)
	if err != nil {
		return nil, err
	}
	return recordedDir{f, l.r, name}, nil
}

// Link implements vfs.FS. It records the link as a rename that keeps the old name.
func (l recorded) Link(from, to string) error {
	err := l.FS.Link(from, to)
	if err == nil {
		const keepOld = true
		l.r.Renamed(from, to, keepOld)
	}
	return err
}

// Rename implements vfs.FS, and records the rename.
func (l recorded) Rename(from, to string) error {
	err := l.FS.Rename(from, to)
	if err == nil {
		const keepOld = false
		l.r.Renamed(from, to, keepOld)
	}
	return err
}

func (l recorded) Remove(name string) error {
	err := l.FS.Remove(name)
	if err == nil {
		l.r.Removed(name)
	}
	return err
}

func (l recorded) RemoveAll(name string) error {
	err := l.FS.RemoveAll(name)
	if err == nil {
		l.r.Removed(name)
	}
	return err
}

func (l recorded) MkdirAll(name string, perm os.FileMode) error {
	return errors.Join(l.FS.MkdirAll(name, perm), l.r.CreatedDir(name))
}

// recordedFile is a file that records how many of its bytes each sync has made safe from a power
// loss.
type recordedFile struct {
	vfs.File
	r       *powercut.Recorder
	number  int          // identifies the file to r, even after a rename
	written atomic.Int64 // bytes passed to Write; a preallocated file is larger
}

func (f *recordedFile) Write(b []byte) (int, error) {
	n, err := f.File.Write(b)
	f.written.Add(int64(n))
	return n, err
}

// syncAndRecord calls sync, and records how many bytes of the file a power loss now preserves. It
// reads the size before the sync, because bytes that are written during the sync may not be
// preserved.
func (f *recordedFile) syncAndRecord(sync func() error) error {
	size := f.written.Load()
	if size == 0 {
		// Write has counted nothing, so the content stems from WriteAt or from an earlier process.
		info, err := f.File.Stat()
		if err != nil {
			return err
		}
		size = info.Size()
	}
	if err := sync(); err != nil {
		return err
	}
	return f.r.SyncedFile(f.number, size)
}

func (f *recordedFile) Sync() error     { return f.syncAndRecord(f.File.Sync) }
func (f *recordedFile) SyncData() error { return f.syncAndRecord(f.File.SyncData) }

// SyncTo implements vfs.File. It records only a full sync, because a partial one merely starts to
// write the data, and guarantees nothing after a power loss.
func (f *recordedFile) SyncTo(length int64) (full bool, err error) {
	if full, err = f.File.SyncTo(length); full && err == nil {
		err = f.r.SyncedFile(f.number, length)
	}
	return full, err
}

// recordedDir is a directory that records its syncs, after which its file names survive a power
// loss.
type recordedDir struct {
	vfs.File
	r    *powercut.Recorder
	name string
}

func (f recordedDir) Sync() error {
	err := f.File.Sync()
	if err == nil {
		err = f.r.SyncedDir(f.name)
	}
	return err
}

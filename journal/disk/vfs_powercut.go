//go:build powercut

package disk

import (
	"errors"
	"os"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/understudy-rpc/understudy/internal/testutil/powercut"
)

func newFS(dir string) (vfs.FS, error) {
	r, err := powercut.NewRecorder(dir)
	return recorded{vfs.Default, r}, err
}

// recorded is a file system that records syncs, so that a test can simulate a power loss.
type recorded struct {
	vfs.FS
	r *powercut.Recorder
}

// file wraps a file that was opened for writing.
func (l recorded) file(f vfs.File, name string, err error) (vfs.File, error) {
	if err != nil {
		return nil, err
	}
	return &recordedFile{File: f, r: l.r, number: l.r.Number(name)}, nil
}

func (l recorded) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := l.FS.Create(name, c)
	if err == nil {
		err = l.r.Created(name)
	}
	return l.file(f, name, err)
}

func (l recorded) OpenReadWrite(name string, c vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	f, err := l.FS.OpenReadWrite(name, c, opts...)
	if err == nil && l.r.Number(name) == 0 {
		err = l.r.Created(name)
	}
	return l.file(f, name, err)
}

func (l recorded) OpenDir(name string) (vfs.File, error) {
	f, err := l.FS.OpenDir(name)
	if err != nil {
		return nil, err
	}
	return recordedDir{f, l.r, name}, nil
}

func (l recorded) Link(from, to string) error {
	err := l.FS.Link(from, to)
	if err == nil {
		l.r.Renamed(from, to, true)
	}
	return err
}

func (l recorded) Rename(from, to string) error {
	err := l.FS.Rename(from, to)
	if err == nil {
		l.r.Renamed(from, to, false)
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

type recordedFile struct {
	vfs.File
	r       *powercut.Recorder
	number  int
	written atomic.Int64 // bytes passed to Write; a preallocated file is larger
}

func (f *recordedFile) Write(b []byte) (int, error) {
	n, err := f.File.Write(b)
	f.written.Add(int64(n))
	return n, err
}

// synced calls sync, and records how many bytes of the file a power loss now preserves. It takes
// the size first, because a concurrent write may miss the sync.
func (f *recordedFile) synced(sync func() error) error {
	size := f.written.Load()
	if size == 0 { // the file was written with WriteAt, or by an earlier process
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

func (f *recordedFile) Sync() error     { return f.synced(f.File.Sync) }
func (f *recordedFile) SyncData() error { return f.synced(f.File.SyncData) }

func (f *recordedFile) SyncTo(length int64) (full bool, err error) {
	if full, err = f.File.SyncTo(length); full && err == nil {
		err = f.r.SyncedFile(f.number, length)
	}
	return full, err
}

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

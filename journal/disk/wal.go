package disk

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// walFS is the file layer beneath Pebble. It does two things for the write-ahead log's files.
//
// Whatever fails there ends the journal, and the goroutine stops where it is: Pebble ends the
// process when it can't close a log, or begin the next one.
//
// At Async nobody waits for the disk: what Pebble wants to be synced is written, and sync syncs it.
type walFS struct {
	vfs.FS
	failure *failure
	async   bool // at Async

	mu   sync.Mutex // held by who syncs or closes one of these
	open map[*walFile]struct{}
}

type walFile struct {
	vfs.File
	fs *walFS
}

func newWALFS(fs vfs.FS, f *failure, async bool) *walFS {
	return &walFS{FS: fs, failure: f, async: async, open: map[*walFile]struct{}{}}
}

// works returns only if there is no error.
func (w *walFS) parkOnError(err error) {
	if err != nil {
		w.failure.park(fmt.Errorf("disk: the log can't be written: %w", err))
	}
}

func isWAL(name string) bool { return strings.HasSuffix(name, ".log") }

// Create implements vfs.FS.
func (w *walFS) Create(name string, c vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := w.FS.Create(name, c)
	if !isWAL(name) {
		return f, err
	}
	w.parkOnError(err)
	if f.Fd() != vfs.InvalidFd {
		_ = os.Truncate(name, memTableSize) // else each sync would have to write the file's size, too
	}
	return w.track(f), nil
}

// ReuseForWrite implements vfs.FS.
func (w *walFS) ReuseForWrite(from, to string, c vfs.DiskWriteCategory) (vfs.File, error) {
	f, err := w.FS.ReuseForWrite(from, to, c)
	if !isWAL(to) {
		return f, err
	}
	w.parkOnError(err)
	return w.track(f), nil
}

func (w *walFS) track(f vfs.File) vfs.File {
	w.mu.Lock()
	defer w.mu.Unlock()
	opened := &walFile{f, w}
	w.open[opened] = struct{}{}
	return opened
}

// sync syncs what was written.
func (w *walFS) sync() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	for f := range w.open {
		if err := f.File.SyncData(); err != nil {
			return err
		}
	}
	return nil
}

// Write implements vfs.File.
func (f *walFile) Write(b []byte) (int, error) {
	n, err := f.File.Write(b)
	f.fs.parkOnError(err)
	return n, nil
}

// SyncData implements vfs.File.
func (f *walFile) SyncData() error {
	if !f.fs.async {
		f.fs.parkOnError(f.File.SyncData())
	}
	return nil
}

// Sync implements vfs.File.
func (f *walFile) Sync() error { return f.SyncData() }

// Close implements vfs.File. Pebble takes what is in a closed one for synced.
func (f *walFile) Close() error {
	f.fs.parkOnError(f.syncAndClose())
	return nil
}

func (f *walFile) syncAndClose() error {
	f.fs.mu.Lock()
	defer f.fs.mu.Unlock()
	delete(f.fs.open, f)
	return errors.Join(f.File.SyncData(), f.File.Close())
}

// OpenDir implements vfs.FS. A new log is one when its folder is synced.
func (w *walFS) OpenDir(name string) (vfs.File, error) {
	f, err := w.FS.OpenDir(name)
	if err != nil {
		return nil, err
	}
	return walDir{f, w}, nil
}

type walDir struct {
	vfs.File
	fs *walFS
}

// Sync implements vfs.File.
func (f walDir) Sync() error {
	f.fs.parkOnError(f.File.Sync())
	return nil
}

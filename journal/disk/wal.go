package disk

import (
	"errors"
	"fmt"
	"os"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// walFS changes two things about Pebble's write-ahead log files.
//
// An I/O error fails the journal and parks the goroutine, because Pebble would exit the process if
// it could not close or create a log.
//
// At Async, Pebble's sync calls do nothing, and walFS.sync syncs the files later.
type walFS struct {
	vfs.FS
	failure *failure
	async   bool

	syncs, syncTime atomic.Int64 // see journal.Stats

	mu   sync.Mutex // guards open; held while syncing or closing a file
	open map[*walFile]struct{}
}

type walFile struct {
	vfs.File
	fs *walFS
}

func newWALFS(fs vfs.FS, f *failure, async bool) *walFS {
	return &walFS{FS: fs, failure: f, async: async, open: map[*walFile]struct{}{}}
}

// parkOnError fails the journal and blocks indefinitely if err is not nil.
func (w *walFS) parkOnError(err error) {
	if err != nil {
		w.failure.park(fmt.Errorf("disk: write log: %w", err))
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
		_ = os.Truncate(name, int64(memTableSize())) // so that a sync does not have to update the file size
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

// sync syncs all open log files.
func (w *walFS) sync() error {
	w.mu.Lock()
	defer w.mu.Unlock()
	for f := range w.open {
		if err := f.timedSync(); err != nil {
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
		f.fs.parkOnError(f.timedSync())
	}
	return nil
}

// Sync implements vfs.File.
func (f *walFile) Sync() error { return f.SyncData() }

// Close implements vfs.File. It syncs first, because Pebble assumes that a closed log is durable.
func (f *walFile) Close() error {
	f.fs.parkOnError(f.syncAndClose())
	return nil
}

func (f *walFile) syncAndClose() error {
	f.fs.mu.Lock()
	defer f.fs.mu.Unlock()
	delete(f.fs.open, f)
	return errors.Join(f.timedSync(), f.File.Close())
}

// OpenDir implements vfs.FS. Syncing the directory is part of creating a log, so it is wrapped too.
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

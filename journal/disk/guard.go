package disk

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"syscall"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// sampleSize is the number of bytes that are compared at each end of a file.
const sampleSize = 256

// guard is a file layer that detects changes made behind the journal's back. Writes to an open file
// still succeed after its directory was deleted, renamed, replaced or unmounted, but a restart
// would not find them. So guard checks that each path still refers to the same file, and that the
// file still has the first and the latest bytes that the journal wrote.
//
// It ignores in-memory files, and those that recovery does not need, such as the ballast and the
// copies made by SetAside.
type guard struct {
	vfs.FS
	dir string

	mu    sync.Mutex // guards files and their fields
	files map[string]*expectation
}

// expectation describes a file as the journal has left it.
type expectation struct {
	info       os.FileInfo // identifies the file, whatever its path refers to later
	open       io.ReaderAt // nil unless the journal is appending to the file
	head, tail sample      // the first and the latest bytes; empty if only the identity is checked
	// checked holds the bytes that ended the file at the last check, if it has grown since. If the
	// file was overwritten by an older copy and then appended to, tail matches but checked does
	// not.
	checked sample
	dirty   bool // written since the last check
}

// sample is a part of a file's contents.
type sample struct {
	offset int64
	size   int
	data   [sampleSize]byte
}

// newSample returns a sample with a copy of the first bytes of b, which is at offset in its file.
func newSample(offset int64, b []byte) sample {
	s := sample{offset: offset}
	s.size = copy(s.data[:], b)
	return s
}

// readSample reads a sample of the given size. The result is shorter if the file ends before that.
func readSample(r io.ReaderAt, offset int64, size int) (s sample, err error) {
	s.offset = offset
	s.size, err = r.ReadAt(s.data[:size], offset)
	if errors.Is(err, io.EOF) {
		return s, nil
	}
	return s, err
}

// newGuard returns a guard for the files that d has now, and for those created through the guard.
func newGuard(d directory) (*guard, error) {
	g := &guard{FS: d.fs, dir: d.path, files: map[string]*expectation{}}

	paths := []string{d.join(markerName), d.join(lockName), d.join(groupName)}
	for _, sub := range []string{logName, checkpointsName} {
		entries, _ := os.ReadDir(d.join(sub)) // fails for an in-memory directory
		for _, e := range entries {
			if e.Type().IsRegular() {
				paths = append(paths, d.join(sub, e.Name()))
			}
		}
	}

	for _, path := range paths {
		if err := g.addExisting(path); err != nil && !errors.Is(err, os.ErrNotExist) {
			return nil, err
		}
	}
	return g, nil
}

// addExisting expects the file at path to stay as it is now.
func (g *guard) addExisting(path string) error {
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	e := &expectation{info: info}
	g.put(path, e)

	// Take no sample of LOCK. Closing any descriptor of that file would free the process's lock.
	if filepath.Base(path) == lockName {
		return nil
	}

	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()

	e.head, err = readSample(f, 0, sampleSize)
	if err != nil {
		return err
	}
	e.tail, err = readSample(f, max(0, info.Size()-sampleSize), sampleSize)
	return err
}

// put sets the expected state of the file at path, and returns the previous one or nil. If e is
// nil, the guard stops checking the path.
func (g *guard) put(path string, e *expectation) *expectation {
	g.mu.Lock()
	defer g.mu.Unlock()

	previous := g.files[path]
	delete(g.files, path)
	if e != nil && g.covers(path) {
		g.files[path] = e
	}
	return previous
}

// covers reports whether path is in one of the journal's own directories. The copies of SetAside
// are not, because an operator may move or delete them.
func (g *guard) covers(path string) bool {
	dir := filepath.Dir(path)
	return dir == filepath.Clean(g.dir) || dir == filepath.Join(g.dir, logName) ||
		dir == filepath.Join(g.dir, checkpointsName)
}

// track calls open, which opens path for writing, and starts to check that file.
func (g *guard) track(path string, open func() (vfs.File, error)) (vfs.File, error) {
	// open may replace the file, which a concurrent check must not report.
	g.put(path, nil)

	f, err := open()
	if err != nil {
		return f, err
	}
	if isInMemory := f.Fd() == vfs.InvalidFd; isInMemory {
		return f, nil
	}

	info, err := os.Stat(path)
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	e := &expectation{info: info, open: f}
	g.put(path, e)
	return &guardedFile{File: f, guard: g, expected: e}, nil
}

// Create implements vfs.FS.
func (g *guard) Create(path string, c vfs.DiskWriteCategory) (vfs.File, error) {
	return g.track(path, func() (vfs.File, error) { return g.FS.Create(path, c) })
}

// OpenReadWrite implements vfs.FS.
func (g *guard) OpenReadWrite(path string, c vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	return g.track(path, func() (vfs.File, error) { return g.FS.OpenReadWrite(path, c, opts...) })
}

// Rename implements vfs.FS.
func (g *guard) Rename(from, to string) error {
	// Forget both paths first, so that a concurrent check does not report the journal's own rename.
	e := g.put(from, nil)
	g.put(to, nil)

	err := g.FS.Rename(from, to)
	if err == nil {
		g.put(to, e)
	}
	return err
}

// Remove implements vfs.FS.
func (g *guard) Remove(path string) error {
	g.put(path, nil)
	return g.FS.Remove(path)
}

// checkWritten checks the files that were written since their last check. It costs three system
// calls for each, and precedes every report that records are durable.
func (g *guard) checkWritten() error {
	return g.check(func(path string, e *expectation) error {
		if !e.dirty {
			return nil
		}
		return e.check(path, &e.checked, &e.tail)
	})
}

// checkAll checks all files, and also compares their first bytes.
func (g *guard) checkAll() error {
	return g.check(func(path string, e *expectation) error {
		return e.check(path, &e.checked, &e.tail, &e.head)
	})
}

// checkAround calls create, which creates a file by its path, between two checks of all files. If
// the directory has been replaced, the first check leaves the other directory unchanged. The second
// covers a replacement during the call, which checkWritten cannot detect from the new file alone.
func (g *guard) checkAround(create func() error) error {
	if err := g.checkAll(); err != nil {
		return err
	}
	if err := create(); err != nil {
		return err
	}
	return g.checkAll()
}

// check calls checkFile for each file, with mu held. It returns the first error, with a remedy for
// the operator.
func (g *guard) check(checkFile func(path string, e *expectation) error) error {
	g.mu.Lock()
	defer g.mu.Unlock()

	for path, e := range g.files {
		if err := checkFile(path, e); err != nil {
			return fmt.Errorf("storage changed while the journal was open: %w; "+
				"put the original directory back if it still exists, and restart the process", err)
		}
	}
	return nil
}

// check verifies that path still refers to the same file, and that the file still has the bytes of
// the given samples. The caller holds guard.mu.
func (e *expectation) check(path string, samples ...*sample) error {
	// After a deletion, a rename or an unmount, the path refers to another file or to none.
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	if !os.SameFile(info, e.info) {
		return fmt.Errorf("%s was replaced", path)
	}
	if hasSamples := e.head.size > 0; !hasSamples {
		return nil
	}

	r := e.open
	if r == nil {
		f, err := os.Open(path)
		if errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE) {
			return nil // out of file descriptors: skip the check instead of failing the journal
		}
		if err != nil {
			return err
		}
		defer f.Close()
		r = f
	}

	// Copying a backup over the file keeps its identity, so only the content reveals that.
	for _, want := range samples {
		got, err := readSample(r, want.offset, want.size)
		if err != nil {
			return err
		}
		if !bytes.Equal(got.data[:got.size], want.data[:want.size]) {
			return fmt.Errorf("%s was overwritten", path)
		}
	}

	e.checked = sample{}
	e.dirty = false
	return nil
}

// guardedFile samples the bytes that are appended to a file.
type guardedFile struct {
	vfs.File
	guard    *guard
	expected *expectation
	offset   int64
}

// Write implements vfs.File.
func (f *guardedFile) Write(b []byte) (int, error) {
	// Take the samples first, because a vfs.File may modify b.
	tailStart := max(0, len(b)-sampleSize)
	head := newSample(f.offset, b)
	tail := newSample(f.offset+int64(tailStart), b[tailStart:])

	n, err := f.File.Write(b)
	f.offset += int64(n)
	if err != nil || n == 0 {
		return n, err
	}

	f.guard.mu.Lock()
	defer f.guard.mu.Unlock()
	e := f.expected
	if isFirstWrite := e.head.size == 0; isFirstWrite {
		e.head = head
	}
	if !e.dirty { // keep the bytes that ended the file at the last check
		e.checked = e.tail
	}
	e.tail = tail
	e.dirty = true
	return n, nil
}

// Close implements vfs.File.
func (f *guardedFile) Close() error {
	f.guard.mu.Lock()
	f.expected.open = nil // later checks open the file by its path
	f.guard.mu.Unlock()
	return f.File.Close()
}

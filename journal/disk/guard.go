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

// guard is a file system that detects when someone else changes the journal's files. Suppose that
// an operator deletes, renames, replaces or unmounts the directory. Writes to the open files still
// succeed, but a restart would not find the data. So guard checks that each path still refers to
// the same file. It also checks that the file still has the first and the latest bytes that the
// journal wrote.
//
// It ignores in-memory files. It also ignores files that recovery does not need, such as the
// ballast and the copies made by SetAside.
type guard struct {
	vfs.FS
	dir string // the journal's directory

	mu    sync.Mutex              // guards files and their fields
	files map[string]*expectation // by path
}

// expectation describes a file as the journal has left it.
type expectation struct {
	info        os.FileInfo // identifies the file, whatever its path refers to later
	reader      io.ReaderAt // the journal's own descriptor of the file, or nil if it has none
	first, tail sample      // the first and the latest bytes; empty if only the identity is checked
	checkedTail sample      // the tail as of the last check; empty unless the file has grown since
	dirty       bool        // written since the last check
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

	// Skip missing files. GROUP does not exist before the first Reset, and an in-memory directory
	// has no files on the disk.
	for _, path := range paths {
		if err := g.addExisting(path); err != nil && !errors.Is(err, os.ErrNotExist) {
			return nil, err
		}
	}
	return g, nil
}

// addExisting records the identity and the first and last bytes of the file at path, so that later
// checks report a change to them.
func (g *guard) addExisting(path string) error {
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	e := &expectation{info: info}
	g.expect(path, e)

	// Take no sample of LOCK. Closing any descriptor of that file would free the process's lock.
	if filepath.Base(path) == lockName {
		return nil
	}

	f, err := os.Open(path)
	if err != nil {
		return err
	}
	defer f.Close()

	e.first, err = readSample(f, 0, sampleSize)
	if err != nil {
		return err
	}
	e.tail, err = readSample(f, max(0, info.Size()-sampleSize), sampleSize)
	return err
}

// expect sets what the guard expects of the file at path, and returns the previous expectation or
// nil. A nil e makes the guard stop checking the path. The guard never checks a path outside the
// journal's own directories.
func (g *guard) expect(path string, e *expectation) *expectation {
	g.mu.Lock()
	defer g.mu.Unlock()

	previous := g.files[path]
	delete(g.files, path)
	if e != nil && g.covers(path) {
		g.files[path] = e
	}
	return previous
}

// covers reports whether path is in one of the journal's own directories. The copies that SetAside
// makes do not count, because an operator may move or delete them.
func (g *guard) covers(path string) bool {
	dir := filepath.Dir(path)
	return dir == filepath.Clean(g.dir) || dir == filepath.Join(g.dir, logName) ||
		dir == filepath.Join(g.dir, checkpointsName)
}

// track calls open, which opens path for writing, and starts to check that file. The returned file
// reports its writes to the guard.
func (g *guard) track(path string, open func() (vfs.File, error)) (vfs.File, error) {
	// Stop checking the path first. open may replace the file, and a concurrent check would take
	// that for a change by someone else.
	g.expect(path, nil)

	f, err := open()
	if err != nil {
		return f, err
	}
	if isInMemory := f.Fd() == vfs.InvalidFd; isInMemory { // package os cannot see such a file
		return f, nil
	}

	info, err := os.Stat(path)
	if err != nil {
		return nil, errors.Join(err, f.Close())
	}
	e := &expectation{info: info, reader: f}
	g.expect(path, e)
	return &guardedFile{File: f, guard: g, expected: e}, nil
}

// Create implements vfs.FS. The guard checks the new file from now on.
func (g *guard) Create(path string, c vfs.DiskWriteCategory) (vfs.File, error) {
	return g.track(path, func() (vfs.File, error) { return g.FS.Create(path, c) })
}

// OpenReadWrite implements vfs.FS. The guard checks the file from now on.
func (g *guard) OpenReadWrite(path string, c vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	return g.track(path, func() (vfs.File, error) { return g.FS.OpenReadWrite(path, c, opts...) })
}

// Rename implements vfs.FS. After a successful rename, the guard checks the file under its new
// path.
func (g *guard) Rename(from, to string) error {
	// Forget both paths first, so that a concurrent check does not report the journal's own rename.
	e := g.expect(from, nil)
	g.expect(to, nil)

	err := g.FS.Rename(from, to)
	if err == nil {
		g.expect(to, e)
	}
	return err
}

// Remove implements vfs.FS. It stops checking the path first, so that a concurrent check does not
// report the journal's own removal.
func (g *guard) Remove(path string) error {
	g.expect(path, nil)
	return g.FS.Remove(path)
}

// checkWritten returns an error if a file that the journal has written since the last check was
// deleted, replaced or overwritten. It runs before every report that records are durable, so it
// must be cheap. It therefore skips the other files, and does not compare a file's first bytes. It
// costs three system calls per file.
func (g *guard) checkWritten() error {
	return g.checkEach(func(path string, e *expectation) error {
		if !e.dirty {
			return nil
		}

		// Compare the tail as of the last check too. If an older copy has overwritten the file and
		// the journal has appended to it since, the current tail still matches.
		return e.check(path, &e.checkedTail, &e.tail)
	})
}

// checkAll returns an error if any of the files was deleted, replaced or overwritten. It compares
// all samples of each file: its tail as of the last check, its current tail, and its first bytes.
func (g *guard) checkAll() error {
	return g.checkEach(func(path string, e *expectation) error {
		return e.check(path, &e.checkedTail, &e.tail, &e.first)
	})
}

// checkAround checks all files, calls create, and checks all files again. create must create a file
// by its path.
//
// If an operator has replaced the journal's directory, create would write to the replacement. The
// first check prevents that. The second check detects a replacement during create. checkWritten
// would miss it, because it looks only at the new file, which is at the expected path.
func (g *guard) checkAround(create func() error) error {
	if err := g.checkAll(); err != nil {
		return err
	}
	if err := create(); err != nil {
		return err
	}
	return g.checkAll()
}

// checkEach calls checkFile for each file, with mu held. It returns the first error, with a remedy
// for the operator.
func (g *guard) checkEach(checkFile func(path string, e *expectation) error) error {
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

// check returns an error unless path still refers to the same file, and the file still has the
// bytes of the given samples. If the samples match, it clears e.dirty and e.checkedTail. The caller
// holds guard.mu.
func (e *expectation) check(path string, samples ...*sample) error {
	// After a deletion, a rename or an unmount, the path refers to another file or to none.
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	if !os.SameFile(info, e.info) {
		return fmt.Errorf("%s was replaced", path)
	}

	// Some files have no samples to compare: LOCK, an empty file, and a file that the journal
	// writes with WriteAt.
	if hasSamples := e.first.size > 0; !hasSamples {
		return nil
	}

	// Use the journal's own descriptor if it has one, and otherwise open the file.
	r := e.reader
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

	e.checkedTail = sample{}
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

// Write implements vfs.File. It updates the samples with which the guard compares the file, and
// marks the file for the next checkWritten.
func (f *guardedFile) Write(b []byte) (int, error) {
	// Take the samples first, because a vfs.File may modify b.
	tailStart := max(0, len(b)-sampleSize)
	first := newSample(f.offset, b)
	tail := newSample(f.offset+int64(tailStart), b[tailStart:])

	n, err := f.File.Write(b)
	f.offset += int64(n)
	if err != nil || n == 0 { // the samples do not describe the file's new end
		return n, err
	}

	f.guard.mu.Lock()
	defer f.guard.mu.Unlock()
	e := f.expected
	if isFirstWrite := e.first.size == 0; isFirstWrite {
		e.first = first
	}

	// The first write after a check saves the previous tail for the next check. Suppose that an
	// operator has just overwritten the file with an older copy. The bytes of this write then still
	// match, and only the previous tail reveals the change.
	if !e.dirty {
		e.checkedTail = e.tail
	}
	e.tail = tail
	e.dirty = true
	return n, nil
}

// Close implements vfs.File.
func (f *guardedFile) Close() error {
	f.guard.mu.Lock()
	f.expected.reader = nil // later checks open the file by its path
	f.guard.mu.Unlock()
	return f.File.Close()
}

// Package powercut simulates the effect of a power failure on a directory. A [Recorder] logs every
// file and directory sync. After the process is killed, [Rebuild] discards all unsynced changes.
// Release builds do not link this package.
package powercut

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"sync"
)

// dirEntry is the file number that denotes a subdirectory. Files are numbered from 1.
const dirEntry = 0

// A syncEvent is one line of the log: the durable size of a file or entries of a directory.
type syncEvent struct {
	File int   `json:"file,omitempty"`
	Size int64 `json:"size,omitempty"`

	Dir     *string        `json:"dir,omitempty"` // relative to the root
	Entries map[string]int `json:"entries,omitempty"`
}

// Recorder logs the syncs under a directory. It keeps a hard link to every file, so that an
// unsynced removal can be undone. Its methods are safe for concurrent use.
type Recorder struct {
	root, record string

	mu   sync.Mutex // guards the fields below
	log  *os.File
	last int
	dirs map[string]map[string]int // current entries of each directory, by relative path
}

func recordOf(root string) string { return filepath.Clean(root) + ".synced" }

// NewRecorder starts recording under root. Existing files count as durable.
func NewRecorder(root string) (*Recorder, error) {
	r := &Recorder{root: root, record: recordOf(root), dirs: map[string]map[string]int{".": {}}}
	if err := errors.Join(os.MkdirAll(root, 0o700), os.RemoveAll(r.record), os.Mkdir(r.record, 0o700)); err != nil {
		return nil, err
	}
	var err error
	if r.log, err = os.Create(filepath.Join(r.record, "log")); err != nil {
		return nil, err
	}
	err = filepath.WalkDir(root, func(path string, e fs.DirEntry, err error) error {
		switch {
		case err != nil || path == root:
			return err
		case e.IsDir():
			return r.CreatedDir(path)
		}
		info, err := e.Info()
		if err == nil {
			err = r.Created(path)
		}
		if err == nil {
			err = r.Synced(path, info.Size())
		}
		return err
	})
	for dir := range r.dirs {
		err = errors.Join(err, r.SyncedDir(filepath.Join(root, dir)))
	}
	return r, err
}

// lookup returns the entries of path's parent directory and path's base name.
func (r *Recorder) lookup(path string) (entries map[string]int, name string) {
	dir, err := filepath.Rel(r.root, filepath.Dir(path))
	if err != nil || r.dirs[dir] == nil {
		return map[string]int{}, "" // path is outside the recorded directory
	}
	return r.dirs[dir], filepath.Base(path)
}

// Created records a new file.
func (r *Recorder) Created(path string) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	entries, name := r.lookup(path)
	r.last++
	entries[name] = r.last
	return os.Link(path, filepath.Join(r.record, strconv.Itoa(r.last)))
}

// CreatedDir records a directory, unless it is already known.
func (r *Recorder) CreatedDir(path string) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	dir, err := filepath.Rel(r.root, path)
	if err == nil && r.dirs[dir] == nil && filepath.IsLocal(dir) {
		r.dirs[dir] = map[string]int{}
		entries, name := r.lookup(path)
		entries[name] = dirEntry
	}
	return err
}

// Removed records the removal of a file or directory tree.
func (r *Recorder) Removed(path string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	entries, name := r.lookup(path)
	delete(entries, name)
	if dir, err := filepath.Rel(r.root, path); err == nil {
		delete(r.dirs, dir)
	}
}

// Renamed records a rename or, if keepOld is set, a hard link.
func (r *Recorder) Renamed(from, to string, keepOld bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	entries, name := r.lookup(from)
	into, as := r.lookup(to)
	into[as] = entries[name]
	if !keepOld {
		delete(entries, name)
	}
}

// Number returns an existing file's identifier, which is stable across renames.
func (r *Recorder) Number(path string) int {
	r.mu.Lock()
	defer r.mu.Unlock()
	entries, name := r.lookup(path)
	return entries[name]
}

// Synced records that the first size bytes of a file are durable.
func (r *Recorder) Synced(path string, size int64) error { return r.SyncedFile(r.Number(path), size) }

// SyncedFile is like Synced, but identifies the file by its Number.
func (r *Recorder) SyncedFile(number int, size int64) error {
	return r.write(syncEvent{File: number, Size: size})
}

// SyncedDir records that a directory's entries are durable.
func (r *Recorder) SyncedDir(path string) error {
	dir, err := filepath.Rel(r.root, path)
	if err != nil || !filepath.IsLocal(dir) {
		return err
	}
	return r.write(syncEvent{Dir: &dir})
}

func (r *Recorder) write(s syncEvent) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	if s.Dir != nil {
		s.Entries = r.dirs[*s.Dir]
	}
	line, err := json.Marshal(s)
	if err == nil {
		_, err = r.log.Write(append(line, '\n'))
	}
	return err
}

// Rebuild reduces root to the data that was synced. The recording process must have exited.
func Rebuild(root string) error {
	record := recordOf(root)
	log, err := os.Open(filepath.Join(record, "log"))
	if err != nil {
		return err
	}
	defer log.Close()
	sizes := map[int]int64{}
	dirs := map[string]map[string]int{}
	for lines := json.NewDecoder(log); ; {
		var s syncEvent
		switch err := lines.Decode(&s); {
		case errors.Is(err, io.EOF), errors.Is(err, io.ErrUnexpectedEOF): // the last line may be truncated
			if err := os.RemoveAll(root); err != nil {
				return err
			}
			if err := rebuild(root, record, ".", sizes, dirs); err != nil {
				return fmt.Errorf("powercut: %w", err)
			}
			return os.RemoveAll(record)
		case err != nil:
			return fmt.Errorf("powercut: read sync log of %s: %w", root, err)
		case s.Dir != nil:
			dirs[*s.Dir] = s.Entries
		default:
			sizes[s.File] = s.Size
		}
	}
}

func rebuild(root, record, dir string, sizes map[int]int64, dirs map[string]map[string]int) error {
	if err := os.MkdirAll(filepath.Join(root, dir), 0o700); err != nil {
		return err
	}
	for name, number := range dirs[dir] {
		if number == dirEntry {
			if err := rebuild(root, record, filepath.Join(dir, name), sizes, dirs); err != nil {
				return err
			}
			continue
		}
		content, err := os.ReadFile(filepath.Join(record, strconv.Itoa(number)))
		if err != nil {
			return err
		}
		if path := filepath.Join(root, dir, name); int64(len(content)) <= sizes[number] {
			// Link the file, because the journal would treat a copy as restored from a backup.
			err = os.Link(filepath.Join(record, strconv.Itoa(number)), path)
		} else {
			err = os.WriteFile(path, content[:sizes[number]], 0o600)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

package disk

import (
	"errors"
	"fmt"
	"io"
	"os"
	"slices"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/understudy-rpc/understudy/journal"
)

// Inspect reads a journal without modifying it. No process may have it open, including this one. It
// is supported on Unix only.
//
// Inspect calls visit and returns its error. contents is what [Journal.Load] would return, and is
// valid until visit returns. durability is "async", "sync", or "" if there is no owner yet.
func Inspect(dir string, visit func(contents journal.Contents, durability string) error) error {
	d := directory{readOnlyFS{vfs.Default}, dir}
	var visitErr error
	err := d.checkUnlocked()
	if err == nil {
		err = d.inspect(func(contents journal.Contents, durability string) error {
			visitErr = visit(contents, durability)
			return visitErr
		})
	}
	if err != nil && visitErr == nil {
		return fmt.Errorf("disk: %w", err)
	}
	return visitErr
}

func (d directory) inspect(visit func(journal.Contents, string) error) error {
	names, err := d.fs.List(d.path)
	if err != nil {
		return err
	}
	if !slices.Contains(names, markerName) {
		return fmt.Errorf("%s is not a journal directory: it has no file %s", d.path, markerName)
	}
	found, err := d.scan("")
	contents := journal.Contents{Owner: found.owner}
	if corruption := (*corruptionError)(nil); errors.As(err, &corruption) {
		contents.Corrupt = corruption
		return visit(contents, found.durability)
	}
	if err != nil {
		return err
	}
	if found.state.ResetAt == 0 {
		return visit(contents, found.durability)
	}
	log, err := readStore(d)
	if err != nil {
		return err
	}
	contents.Incarnations = found.state.Incarnations
	contents.Records = log.payloads(found.state.CompactedTo)
	if c := found.state.Checkpoint; c != nil {
		contents.Copied = d.isCopy(c)
		contents.Checkpoint = func() (journal.File, error) { return d.openCheckpoint(c.Number) }
	}
	return errors.Join(visit(contents, found.durability), log.db.Close())
}

// readOnlyFS rejects modifications.
type readOnlyFS struct{ vfs.FS }

// errReadOnly indicates a bug, because Inspect must not write.
var errReadOnly = errors.New("the directory is open read-only")

// OpenReadWrite implements vfs.FS. A missing file reads as empty.
func (r readOnlyFS) OpenReadWrite(name string, _ vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	f, err := r.Open(name, opts...)
	if errors.Is(err, os.ErrNotExist) {
		return vfs.NewMem().Create(name, vfs.WriteCategoryUnspecified)
	}
	return f, err
}

// Lock implements vfs.FS. It takes no lock; Inspect calls checkUnlocked instead.
func (readOnlyFS) Lock(string) (io.Closer, error) { return io.NopCloser(nil), nil }

// Create implements vfs.FS.
func (readOnlyFS) Create(string, vfs.DiskWriteCategory) (vfs.File, error) { return nil, errReadOnly }

// Link implements vfs.FS.
func (readOnlyFS) Link(string, string) error { return errReadOnly }

// Remove implements vfs.FS.
func (readOnlyFS) Remove(string) error { return errReadOnly }

// RemoveAll implements vfs.FS.
func (readOnlyFS) RemoveAll(string) error { return errReadOnly }

// Rename implements vfs.FS.
func (readOnlyFS) Rename(string, string) error { return errReadOnly }

// ReuseForWrite implements vfs.FS.
func (readOnlyFS) ReuseForWrite(string, string, vfs.DiskWriteCategory) (vfs.File, error) {
	return nil, errReadOnly
}

// MkdirAll implements vfs.FS.
func (readOnlyFS) MkdirAll(string, os.FileMode) error { return errReadOnly }

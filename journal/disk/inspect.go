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

// Inspect reads the directory of a journal that no process uses, this one least of all, and changes
// nothing there. look is given what the journal's replica would find: what Journal.Past says, which
// can be read until look returns, and what the directory promises: "async", "sync", or nothing
// while it is nobody's. Its error is Inspect's.
func Inspect(dir string, look func(past journal.Past, durability string) error) error {
	d := folder{unchanging{vfs.Default}, dir}
	var seen error
	err := d.isUsed()
	if err == nil {
		err = d.inspect(func(past journal.Past, durability string) error {
			seen = look(past, durability)
			return seen
		})
	}
	if err != nil && seen == nil {
		return fmt.Errorf("disk: %w", err)
	}
	return seen
}

func (d folder) inspect(look func(journal.Past, string) error) error {
	names, err := d.fs.List(d.path)
	if err != nil {
		return err
	}
	if !slices.Contains(names, signName) {
		return fmt.Errorf("%s isn't a journal's directory: it has no file %s", d.path, signName)
	}
	found, err := d.find("")
	past := journal.Past{Owner: found.owner}
	if damage := (*damageError)(nil); errors.As(err, &damage) {
		past.Damaged = damage
		return look(past, found.durability)
	}
	if err != nil || found.state.Begun == 0 {
		return errors.Join(err, look(past, found.durability))
	}
	log, err := readStore(d)
	if err != nil {
		return err
	}
	past.Lives, past.Records = found.state.Lives, log.past(found.state.Above)
	if c := found.state.Cut; c != nil {
		past.Copied = d.isCopy(c)
		past.Cut = func() (journal.File, error) { return d.openCut(c.Number) }
	}
	return errors.Join(look(past, found.durability), log.db.Close())
}

// unchanging are files that are only read.
type unchanging struct{ vfs.FS }

// errChanges would be a bug: nothing here is to be changed.
var errChanges = errors.New("the directory is only read")

// OpenReadWrite implements vfs.FS. A file that isn't there is an empty one.
func (u unchanging) OpenReadWrite(name string, _ vfs.DiskWriteCategory, opts ...vfs.OpenOption) (vfs.File, error) {
	f, err := u.Open(name, opts...)
	if errors.Is(err, os.ErrNotExist) {
		return vfs.NewMem().Create(name, vfs.WriteCategoryUnspecified)
	}
	return f, err
}

// Lock implements vfs.FS: isUsed has looked whether there is one.
func (unchanging) Lock(string) (io.Closer, error) { return io.NopCloser(nil), nil }

// Create implements vfs.FS.
func (unchanging) Create(string, vfs.DiskWriteCategory) (vfs.File, error) { return nil, errChanges }

// Link implements vfs.FS.
func (unchanging) Link(string, string) error { return errChanges }

// Remove implements vfs.FS.
func (unchanging) Remove(string) error { return errChanges }

// RemoveAll implements vfs.FS.
func (unchanging) RemoveAll(string) error { return errChanges }

// Rename implements vfs.FS.
func (unchanging) Rename(string, string) error { return errChanges }

// ReuseForWrite implements vfs.FS.
func (unchanging) ReuseForWrite(string, string, vfs.DiskWriteCategory) (vfs.File, error) {
	return nil, errChanges
}

// MkdirAll implements vfs.FS.
func (unchanging) MkdirAll(string, os.FileMode) error { return errChanges }

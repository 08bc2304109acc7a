package disk

import (
	"errors"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/understudy-rpc/understudy/journal"
)

// Inspect reads a journal without modifying it. No process may have it open, including this one. It
// is supported on Unix only.
//
// Inspect calls visit and returns its error. contents is what [Journal.Load] would return, and is
// valid until visit returns. durability is "async", "sync", or "" if there is no owner yet.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func Inspect(dir string, visit func(contents journal.Contents, durability string) error) error {
	d := directory{vfs.Default, dir}
	var visitErr error
	err := d.checkUnlocked()
	if err == nil {
		err = d.inspect(func(contents journal.Contents, durability string) error {
			visitErr = visit(contents, durability)
			return visitErr
		})
	}

	// Prefix only the errors of this package. An error from visit is returned unchanged.
	if err != nil && visitErr == nil {
		return fmt.Errorf("disk: %w", err)
	}
	return visitErr
}

// inspect verifies the directory, and calls visit with its contents and durability. If the data is
// corrupt, inspect still calls visit, and passes the cause in Contents.Corrupt. Unlike Open, it
// does not move the corrupt files.
func (d directory) inspect(visit func(journal.Contents, string) error) error {
	names, err := d.fs.List(d.path)
	if err != nil {
		return err
	}
	if !slices.Contains(names, markerName) {
		return fmt.Errorf("%s is not a journal directory: it has no file %s", d.path, markerName)
	}

	found, err := d.scan("") // accept any durability
	contents := journal.Contents{Owner: found.owner}
	if corruption := (*corruptionError)(nil); errors.As(err, &corruption) {
		contents.Corrupt = corruption
		return visit(contents, found.durability)
	}
	if err != nil {
		return err
	}
	if found.state.isEmpty() {
		return visit(contents, found.durability)
	}

	contents.Incarnations = found.state.Incarnations
	contents.Records = d.records(found.state.CompactedTo, found.end.last)
	if c := found.state.Checkpoint; c != nil {
		contents.Copied = d.isCopy(c)
		contents.Checkpoint = func() (journal.File, error) { return d.openCheckpoint(c.Number) }
	}
	return visit(contents, found.durability)
}

package disk

import (
	"cmp"
	"errors"
	"fmt"
	"slices"

	"github.com/cockroachdb/pebble/v2/vfs"
)

const (
	asideFormat = "ahead-%d-%d-entries" // a copy's directory: sequence number, entries that the group lacks
	asideTemp   = "ahead" + nextSuffix  // a copy that is not complete yet
)

// aside identifies a copy of the journal that SetAside saved. sequence numbers the copies, and
// entries counts the log entries in the copy that the group does not have.
type aside struct{ sequence, entries uint64 }

func (a aside) name() string { return fmt.Sprintf(asideFormat, a.sequence, a.entries) }

// SetAside implements journal.Journal. It saves a copy of the journal for an operator, and returns
// the copy's path. entries is the number of log entries that the group does not have.
//
// The copy is a subdirectory that Open and Inspect accept. It shares the checkpoint and the
// finished segments by hard links where the file system has those.
//
// At most two copies remain: the new one, and the earlier one with the most entries. Move or rename
// a copy to keep it indefinitely.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
func (j *Journal) SetAside(entries uint64) (string, error) {
	j.head.mu.Lock() // the checkpoint must not change during the copy
	defer j.head.mu.Unlock()

	// The copy is made from the files, so the queued records must reach them first.
	if err := j.queue.flush(); err != nil {
		return "", err
	}
	if j.head.state.isEmpty() {
		return "", errEmpty
	}

	location, err := j.setAside(entries)
	if err != nil {
		return "", fmt.Errorf("disk: set aside the journal: %w", err)
	}
	return location, nil
}

// setAside saves a copy of the journal, removes all earlier copies but one, and returns the path of
// the new copy. entries is the number of log entries that the group does not have. The caller holds
// j.head.mu.
func (j *Journal) setAside(entries uint64) (string, error) {
	d := j.dir
	earlier, err := d.listAside()
	if err != nil {
		return "", err
	}

	// Number the new copy after all earlier ones, so that its name is unused.
	next := aside{sequence: 1, entries: entries}
	for _, a := range earlier {
		next.sequence = max(next.sequence, a.sequence+1)
	}

	// Write the copy to a temporary directory, and rename that when it is complete. A crash then
	// cannot leave a partial copy that looks usable. An earlier crash may have left the temporary
	// directory, so remove it first.
	temp := directory{d.fs, d.join(asideTemp)}
	if err := d.fs.RemoveAll(temp.path); err != nil {
		return "", err
	}
	if err := j.copyTo(temp); err != nil {
		return "", errors.Join(err, d.fs.RemoveAll(temp.path))
	}
	if err := errors.Join(d.fs.Rename(temp.path, d.join(next.name())), d.sync()); err != nil {
		return "", err
	}

	// Bound the disk space of the copies. Keep only earlier[0], which has the most entries that the
	// group lacks.
	for _, a := range earlier[min(1, len(earlier)):] {
		_ = d.fs.RemoveAll(d.join(a.name())) // the next call retries
	}
	return d.join(next.name()), nil
}

// listAside returns the copies that SetAside has saved in d. The one with the most entries is
// first, and the older one wins a tie.
func (d directory) listAside() ([]aside, error) {
	names, err := d.fs.List(d.path)

	var all []aside
	for _, name := range names {
		var a aside
		_, parseErr := fmt.Sscanf(name, asideFormat, &a.sequence, &a.entries)

		// Sscanf ignores a suffix, so compare the whole name. A copy that an operator has renamed
		// must not be listed, or setAside would remove it.
		if parseErr == nil && a.name() == name {
			all = append(all, a)
		}
	}

	slices.SortFunc(all, func(a, b aside) int {
		return cmp.Or(cmp.Compare(b.entries, a.entries), cmp.Compare(a.sequence, b.sequence))
	})
	return all, err
}

// copyTo writes a durable copy of the journal to a new directory. The caller holds j.head.mu.
func (j *Journal) copyTo(to directory) error {
	if err := to.claim(); err != nil {
		return err
	}
	if err := to.writeOwner(j.head.owner, j.Durability()); err != nil {
		return err
	}

	if err := to.mkdir(checkpointsName); err != nil {
		return err
	}
	if c := j.head.state.Checkpoint; c != nil {
		name := checkpointName(c.Number)
		if err := vfs.LinkOrCopy(to.fs, j.dir.join(checkpointsName, name), to.join(checkpointsName, name)); err != nil {
			return err
		}
		if err := to.sync(checkpointsName); err != nil {
			return err
		}
	}

	// The log may grow during the copy, so read the number of the last durable record first. If it
	// were read afterwards, it could name a record that the copy lacks. Open would then report the
	// copy as corrupt.
	durable := j.queue.durableUpTo()
	if err := j.dir.copyLog(to, j.head.state); err != nil {
		return err
	}

	index, err := openDurableIndex(to)
	if err != nil {
		return err
	}
	return errors.Join(index.set(durable), index.sync(), index.close())
}

// copyLog writes a durable copy of the live segments to a new directory, and stores current as its
// state.
func (d directory) copyLog(to directory, current state) error {
	if err := to.mkdir(logName); err != nil {
		return err
	}
	_, live, err := d.listSegments(current.CompactedTo)
	if err != nil {
		return err
	}

	for i, s := range live {
		// Finished segments never change, so they can be shared. A hard link to the last segment
		// would also receive the journal's later records.
		copyFile := vfs.LinkOrCopy
		if i == len(live)-1 {
			copyFile = vfs.Copy
		}
		if err := copyFile(d.fs, d.join(logName, s.name()), to.join(logName, s.name())); err != nil {
			return err
		}
	}
	return to.writeState(current) // also syncs the segments' directory
}

package disk

import (
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/understudy-rpc/understudy/journal"
)

// lockTimeout is how long Open waits for an exiting process to free the lock.
const lockTimeout = 5 * time.Second

const (
	markerName = "UNDERSTUDY"
	lockName   = "LOCK"
	holderName = "HOLDER"
	logName    = "log"
)

// markerText is the content of the marker file, without which a directory is never modified.
const markerText = "This is the journal of a replica of an Understudy group: github.com/understudy-rpc/understudy.\n" +
	"Do not modify these files or restore them from a copy.\n"

// Open opens the journal in dir, creating both if necessary. durability must be Async or Sync, and
// cannot change once the journal has a state.
//
// Open verifies all stored data, and drops a log tail that was never durable. If durable data is
// missing or corrupt, Open moves the affected files to a subdirectory and returns an empty journal
// whose Contents.Corrupt has the cause. After an I/O error, or for an unsupported format, it
// returns an error and leaves the data unchanged.
//
// If another process uses the directory, Open waits up to 5 s and then returns an error naming it.
func Open(dir string, durability journal.Durability) (*Journal, error) {
	fs, err := newFS(dir)
	var j *Journal
	if err == nil {
		j, err = open(directory{fs, dir}, durability, lockTimeout, segmentSize)
	}
	if err != nil {
		return nil, fmt.Errorf("disk: %w", err)
	}
	return j, nil
}

// open implements Open. Tests pass a shorter wait for the lock, and smaller segments.
func open(d directory, durability journal.Durability, wait time.Duration, segmentSize int64) (*Journal, error) {
	if durability != Async && durability != Sync {
		return nil, fmt.Errorf("invalid durability %v; use Async or Sync", durability)
	}
	reserve := &ballast{dir: d}
	d.fs = reserve.wrapFS()
	if err := d.claim(); err != nil {
		return nil, err
	}
	lock, err := d.lock(wait)
	if err != nil {
		return nil, err
	}
	found, err := d.scan(durability.String())
	corruption := (*corruptionError)(nil)
	switch {
	case errors.As(err, &corruption):
		err = d.quarantine(corruption.names)
	case err == nil && found.owner.Group == 0:
		err = d.clean()
	}
	var j *Journal
	if err == nil {
		j, err = load(d, found, durability, segmentSize)
	}
	if err != nil {
		return nil, errors.Join(err, lock.Close())
	}
	if err := reserve.reserve(); err != nil {
		return nil, errors.Join(err, j.closeFiles(), lock.Close())
	}
	j.lock = lock
	j.ballast = reserve
	if corruption != nil {
		j.corrupt = corruption
	}
	j.start()
	return j, nil
}

// claim creates the directory and its marker file. It rejects a directory with unrelated files or
// another format.
func (d directory) claim() error {
	if err := d.mkdirAll(); err != nil {
		return err
	}
	names, err := d.fs.List(d.path)
	if err != nil {
		return err
	}
	if slices.Contains(names, markerName) {
		return d.checkFormat()
	}
	for _, name := range names {
		if name != markerName+nextSuffix && name != "lost+found" {
			return fmt.Errorf("%s contains %s and is not a journal directory; use an empty directory", d.path, name)
		}
	}
	return d.write(markerName, []byte(markerText))
}

// lock locks the directory, retrying for up to wait, and records this process in HOLDER.
func (d directory) lock(wait time.Duration) (io.Closer, error) {
	const pause = 100 * time.Millisecond
	for {
		lock, err := d.fs.Lock(d.join(lockName))
		if err == nil {
			host, _ := os.Hostname()
			err := d.write(holderName, fmt.Appendf(nil, "process %d on %s, since %s\n", os.Getpid(), host,
				time.Now().UTC().Format(time.RFC3339)))
			if err != nil {
				return nil, errors.Join(err, lock.Close())
			}
			return lock, nil
		}
		if wait <= 0 {
			holder, _ := d.read(holderName)
			return nil, fmt.Errorf("%s is in use by %s: %w", d.path, strings.TrimSpace(string(holder)), err)
		}
		time.Sleep(pause)
		wait -= pause
	}
}

// corruptionError reports missing or corrupt data.
type corruptionError struct {
	dir   string
	cause error
	names []string // files to quarantine
}

func (e *corruptionError) Error() string {
	return fmt.Sprintf("disk: %s is corrupt: %v", e.dir, e.cause)
}
func (e *corruptionError) Unwrap() error { return e.cause }

// asCorruption wraps err in a corruptionError, unless it is a system error that may be transient.
func (d directory) asCorruption(err error, names ...string) error {
	if errno := syscall.Errno(0); errors.As(err, &errno) && errno != syscall.ENOENT {
		return err
	}
	return &corruptionError{d.path, err, append(names, logName, checkpointsName, durableName)}
}

// scanResult describes the verified contents of a directory.
type scanResult struct {
	owner      journal.Owner // zero before the first Reset
	durability string        // empty if there is no owner
	state      state
	end        logEnd // zero if there is no state
}

// scan verifies the directory. It leaves no file open, and writes nothing.
// With a corruptionError it also returns the part that is intact. durability, if not empty, must
// match the stored value.
func (d directory) scan(durability string) (scanResult, error) {
	if err := d.checkFormat(); err != nil { // the previous holder of the lock may have changed it
		return scanResult{}, err
	}
	owner, stored, err := d.readOwner(durability)
	if err != nil {
		return scanResult{}, err
	}
	durable, _, err := d.readDurableIndex()
	if err != nil {
		return scanResult{}, err
	}
	if owner.Group == 0 && durable > 0 {
		return scanResult{}, d.asCorruption(errors.New("file GROUP is missing"))
	}
	if owner.Group == 0 {
		return scanResult{}, nil
	}
	s, end, err := d.check(durable)
	if err != nil {
		return scanResult{owner: owner, durability: stored}, d.asCorruption(err)
	}
	return scanResult{owner, stored, s, end}, nil
}

// readOwner reads GROUP. It returns a zero owner if the file does not exist.
func (d directory) readOwner(durability string) (owner journal.Owner, stored string, err error) {
	exists, err := d.has(groupName)
	if err != nil || !exists {
		return owner, "", err
	}
	b, err := d.read(groupName)
	if err != nil {
		return owner, "", err
	}
	owner, stored, err = decodeOwner(b)
	switch {
	case err != nil:
		return owner, stored, d.asCorruption(err, groupName)
	case durability != "" && durability != stored:
		return owner, stored, fmt.Errorf("%s has durability %s and cannot be opened with %s",
			d.path, stored, durability)
	}
	return owner, stored, nil
}

// clean removes the files of a journal without an owner. They hold no data, because the owner is
// written before the first state.
func (d directory) clean() error {
	return errors.Join(d.fs.RemoveAll(d.join(logName)), d.fs.RemoveAll(d.join(checkpointsName)), d.sync())
}

// check verifies the log, which must reach the record durable, and the checkpoint.
func (d directory) check(durable uint64) (state, logEnd, error) {
	s, err := d.readState()
	if err != nil {
		return state{}, logEnd{}, err
	}
	end, err := d.findLogEnd(s.CompactedTo)
	if err != nil {
		return state{}, logEnd{}, err
	}

	if s.ResetAt == 0 {
		// A crash during the first Reset leaves at most that change's own record.
		if durable > 0 || end.last > 1 {
			return state{}, logEnd{}, errors.New("file log/STATE is missing")
		}
		return state{}, logEnd{}, nil
	}

	if err := end.checkReaches(max(durable, s.CompactedTo)); err != nil {
		return state{}, logEnd{}, err
	}
	if s.Checkpoint != nil {
		return s, end, d.verify(s.Checkpoint)
	}
	return s, end, nil
}

// load opens a scanned directory for writing.
func load(d directory, found scanResult, durability journal.Durability, segmentSize int64) (*Journal, error) {
	if err := errors.Join(d.mkdir(checkpointsName), d.mkdir(logName)); err != nil {
		return nil, err
	}
	if err := d.sealLog(found.end); err != nil {
		return nil, err
	}

	d.pruneSegments(found.state.CompactedTo)
	highest, err := d.pruneCheckpoints(found.state.Checkpoint)
	if err != nil {
		return nil, err
	}

	g, err := newGuard(d)
	if err != nil {
		return nil, err
	}
	d.fs = g

	log, err := newLogWriter(d, g, found.end.last, segmentSize)
	if err != nil {
		return nil, err
	}
	index, err := openDurableIndex(d)
	if err != nil {
		return nil, errors.Join(err, log.close())
	}

	j := &Journal{dir: d, failure: newFailure(), guard: g, index: index, log: log}
	j.queue = newQueue(j.failure, found.state.ResetAt > 0, found.end.last)
	j.head = &head{dir: d, durability: durability, queue: j.queue, owner: found.owner, state: found.state}
	j.lastCheckpoint.Store(highest)
	if err := index.set(found.end.last); err != nil { // sealLog has synced these records
		return nil, errors.Join(err, j.closeFiles())
	}
	return j, nil
}

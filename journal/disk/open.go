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

// lockWait is how long Open waits for a process that is about to die.
const lockTimeout = 5 * time.Second

const (
	markerName = "UNDERSTUDY"
	lockName   = "LOCK"
	holderName = "HOLDER"
	logName    = "log"
)

// sign is what makes a directory ours: without it nothing there is touched.
const markerText = "This is the journal of a replica of an Understudy group: github.com/understudy-rpc/understudy.\n" +
	"Don't change, copy or put back what is in it.\n"

// Open opens the journal in a directory, or makes both. durability is Async or Sync, and stays what
// it was first.
//
// It reads all that is there, so that nothing is built on what can't be read. A log whose end was
// never durable is cut off there. If something that was durable is missing, or damaged, it is put
// aside with all that depends on it, and the journal has no state: Past says why. Where that can't
// be told, as when the disk doesn't answer, Open returns an error, and changes nothing.
//
// It waits for 5 s for another process that uses the directory, and then says which one does.
func Open(dir string, durability journal.Durability) (*Journal, error) {
	fs, err := newFS(dir)
	var j *Journal
	if err == nil {
		j, err = open(directory{fs, dir}, durability, lockTimeout)
	}
	if err != nil {
		return nil, fmt.Errorf("disk: %w", err)
	}
	return j, nil
}

func open(d directory, durability journal.Durability, wait time.Duration) (*Journal, error) {
	if durability != Async && durability != Sync {
		return nil, fmt.Errorf("a journal is Async or Sync, and not %v", durability)
	}
	f, reserve := newFailure(), &ballast{dir: d}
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
		j, err = load(d, found, durability, f)
	}
	if err == nil {
		err = reserve.reserve()
	}
	if err != nil {
		if f.get() == nil { // else something may still write there
			_ = lock.Close()
		}
		return nil, err
	}
	j.lock, j.ballast = lock, reserve
	if corruption != nil {
		j.corrupt = corruption
	}
	j.start()
	return j, nil
}

// isOurs makes a directory ours, unless it is somebody else's.
func (d directory) claim() error {
	if err := d.mkdirAll(); err != nil {
		return err
	}
	names, err := d.fs.List(d.path)
	if err != nil || slices.Contains(names, markerName) {
		return err
	}
	for _, name := range names {
		if name != markerName+nextSuffix && name != "lost+found" {
			return fmt.Errorf("%s has a file %s and isn't a journal's directory: name an empty one", d.path, name)
		}
	}
	return d.write(markerName, []byte(markerText))
}

// lock locks the directory.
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

// damageError says what can't be trusted any more.
type corruptionError struct {
	dir   string
	cause error
	names []string // the names of all that depends on it
}

func (e *corruptionError) Error() string {
	return fmt.Sprintf("disk: %s is damaged: %v", e.dir, e.cause)
}
func (e *corruptionError) Unwrap() error { return e.cause }

// damaged says that something is, unless the system has said no more than that it can't be read
// now.
func (d directory) asCorruption(err error, names ...string) error {
	if errno := syscall.Errno(0); errors.As(err, &errno) && errno != syscall.ENOENT {
		return err
	}
	return &corruptionError{d.path, err, append(names, logName, checkpointsName, durableName)}
}

// found is what a directory has.
type scanResult struct {
	owner      journal.Owner // nobody, while there was no state
	durability string        // empty: there is no owner
	state      state
	last       uint64 // the number of the last entry
}

// find reads all that there is, opens nothing, and changes nothing but a mark that isn't there.
// With a damageError it returns what can be used still. The directory must be for a durability,
// unless that is empty.
func (d directory) scan(durability string) (scanResult, error) {
	owner, stored, err := d.readOwner(durability)
	if err != nil {
		return scanResult{}, err
	}
	m, err := openDurableIndex(d)
	if err != nil {
		return scanResult{}, err
	}
	if err := m.close(); err != nil {
		return scanResult{}, err
	}
	if owner.Group == 0 && m.upTo > 0 {
		return scanResult{}, d.asCorruption(errors.New("GROUP is missing"))
	}
	if owner.Group == 0 {
		return scanResult{}, nil
	}
	s, last, err := d.check(m.upTo)
	if err != nil {
		return scanResult{owner: owner, durability: stored}, d.asCorruption(err)
	}
	return scanResult{owner, stored, s, last}, nil
}

// whose reads whose the directory is: nobody's, while it has no state.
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
	case errors.As(err, new(newerFormatError)):
		return owner, stored, err
	case err != nil:
		return owner, stored, d.asCorruption(err, groupName)
	case durability != "" && durability != stored:
		return owner, stored, fmt.Errorf("%s is a directory for %s, and can't be opened for %s", d.path, stored, durability)
	}
	return owner, stored, nil
}

// clean removes what a start has left that came to nothing. Whose a directory is, is written before
// its first state.
func (d directory) clean() error {
	return errors.Join(d.fs.RemoveAll(d.join(logName)), d.fs.RemoveAll(d.join(checkpointsName)), d.sync())
}

// check reads the log and the cut, and returns where the log begins and ends.
func (d directory) check(durable uint64) (s state, last uint64, err error) {
	log, err := readStore(d)
	if err != nil {
		return s, 0, err
	}
	err = catchPanic(func() error {
		s, last, err = log.check()
		return err
	})
	switch err = errors.Join(err, catchPanic(log.db.Close)); {
	case err != nil:
		return s, 0, err
	case last < durable:
		return s, 0, fmt.Errorf("the log ends at record %d, and was durable up to %d", last, durable)
	case s.Checkpoint != nil:
		return s, last, d.verify(s.Checkpoint)
	}
	return s, last, nil
}

// guarded returns what Pebble panics with: it does about damage that no checksum shows, as in where
// a block is.
func catchPanic(read func() error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("the log can't be read: %v", p)
		}
	}()
	return read()
}

// load opens what was found, to go on with it.
func load(d directory, found scanResult, durability journal.Durability, f *failure) (*Journal, error) {
	g, err := newGuard(d)
	if err != nil {
		return nil, err
	}
	d.fs = g
	if err := d.mkdir(checkpointsName); err != nil {
		return nil, err
	}
	highest, err := d.pruneCheckpoints(found.state.Checkpoint)
	if err != nil {
		return nil, err
	}
	if err := d.mkdir(logName); err != nil { // Pebble would let others read what is there
		return nil, err
	}
	log, err := openStore(d, durability, f)
	if err != nil {
		return nil, err
	}
	m, err := openDurableIndex(d)
	if err != nil {
		return nil, errors.Join(err, log.db.Close())
	}
	j := &Journal{dir: d, failure: f, index: m, store: log, queue: newQueue(f, found.state.ResetAt > 0, found.last)}
	j.head = &head{dir: d, durability: durability, queue: j.queue, owner: found.owner, state: found.state}
	j.guard = g
	j.lastCheckpoint.Store(highest)
	return j, nil
}

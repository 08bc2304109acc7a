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
const lockWait = 5 * time.Second

const (
	signName   = "UNDERSTUDY"
	lockName   = "LOCK"
	holderName = "HOLDER"
	logName    = "log"
)

// sign is what makes a directory ours: without it nothing there is touched.
const sign = "This is the journal of a replica of an Understudy group: github.com/understudy-rpc/understudy.\n" +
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
	fs, err := beneath(dir)
	var j *Journal
	if err == nil {
		j, err = open(folder{fs, dir}, durability, lockWait)
	}
	if err != nil {
		return nil, fmt.Errorf("disk: %w", err)
	}
	return j, nil
}

func open(d folder, durability journal.Durability, wait time.Duration) (*Journal, error) {
	if durability != Async && durability != Sync {
		return nil, fmt.Errorf("a journal is Async or Sync, and not %v", durability)
	}
	f, reserve := newFailure(), &room{folder: d}
	d.fs = reserve.given()
	if err := d.isOurs(); err != nil {
		return nil, err
	}
	lock, err := d.lock(wait)
	if err != nil {
		return nil, err
	}
	found, err := d.find(durability.String())
	damage := (*damageError)(nil)
	switch {
	case errors.As(err, &damage):
		err = d.putAside(damage.what)
	case err == nil && found.owner.Group == 0:
		err = d.clean()
	}
	var j *Journal
	if err == nil {
		j, err = load(d, found, durability, f)
	}
	if err == nil {
		err = reserve.keep()
	}
	if err != nil {
		if f.get() == nil { // else something may still write there
			_ = lock.Close()
		}
		return nil, err
	}
	j.lock, j.room = lock, reserve
	if damage != nil {
		j.damaged = damage
	}
	j.start()
	return j, nil
}

// isOurs makes a directory ours, unless it is somebody else's.
func (d folder) isOurs() error {
	if err := d.makeAll(); err != nil {
		return err
	}
	names, err := d.fs.List(d.path)
	if err != nil || slices.Contains(names, signName) {
		return err
	}
	for _, name := range names {
		if name != signName+nextSuffix && name != "lost+found" {
			return fmt.Errorf("%s has a file %s and isn't a journal's directory: name an empty one", d.path, name)
		}
	}
	return d.write(signName, []byte(sign))
}

// lock locks the directory.
func (d folder) lock(wait time.Duration) (io.Closer, error) {
	const pause = 100 * time.Millisecond
	for {
		lock, err := d.fs.Lock(d.at(lockName))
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
type damageError struct {
	dir  string
	why  error
	what []string // the names of all that depends on it
}

func (e *damageError) Error() string { return fmt.Sprintf("disk: %s is damaged: %v", e.dir, e.why) }
func (e *damageError) Unwrap() error { return e.why }

// damaged says that something is, unless the system has said no more than that it can't be read
// now.
func (d folder) damaged(err error, what ...string) error {
	if errno := syscall.Errno(0); errors.As(err, &errno) && errno != syscall.ENOENT {
		return err
	}
	return &damageError{d.path, err, append(what, logName, cutsName, markName)}
}

// found is what a directory has.
type found struct {
	owner      journal.Owner // nobody, while there was no state
	durability string        // empty: there is no owner
	state      state
	last       uint64 // the number of the last entry
}

// find reads all that there is, opens nothing, and changes nothing but a mark that isn't there.
// With a damageError it returns what can be used still. The directory must be for a durability,
// unless that is empty.
func (d folder) find(durability string) (found, error) {
	owner, was, err := d.whose(durability)
	if err != nil {
		return found{}, err
	}
	m, err := openMark(d)
	if err != nil {
		return found{}, err
	}
	if err := m.close(); err != nil {
		return found{}, err
	}
	if owner.Group == 0 && m.upTo > 0 {
		return found{}, d.damaged(errors.New("GROUP is missing"))
	}
	if owner.Group == 0 {
		return found{}, nil
	}
	s, last, err := d.check(m.upTo)
	if err != nil {
		return found{owner: owner, durability: was}, d.damaged(err)
	}
	return found{owner, was, s, last}, nil
}

// whose reads whose the directory is: nobody's, while it has no state.
func (d folder) whose(durability string) (owner journal.Owner, was string, err error) {
	there, err := d.has(groupName)
	if err != nil || !there {
		return owner, "", err
	}
	b, err := d.read(groupName)
	if err != nil {
		return owner, "", err
	}
	owner, was, err = decodeOwner(b)
	switch {
	case errors.As(err, new(newerError)):
		return owner, was, err
	case err != nil:
		return owner, was, d.damaged(err, groupName)
	case durability != "" && durability != was:
		return owner, was, fmt.Errorf("%s is a directory for %s, and can't be opened for %s", d.path, was, durability)
	}
	return owner, was, nil
}

// clean removes what a start has left that came to nothing. Whose a directory is, is written before
// its first state.
func (d folder) clean() error {
	return errors.Join(d.fs.RemoveAll(d.at(logName)), d.fs.RemoveAll(d.at(cutsName)), d.sync())
}

// check reads the log and the cut, and returns where the log begins and ends.
func (d folder) check(marked uint64) (s state, last uint64, err error) {
	log, err := readStore(d)
	if err != nil {
		return s, 0, err
	}
	err = guarded(func() error {
		s, last, err = log.check()
		return err
	})
	switch err = errors.Join(err, guarded(log.db.Close)); {
	case err != nil:
		return s, 0, err
	case last < marked:
		return s, 0, fmt.Errorf("the log ends at record %d, and was durable up to %d", last, marked)
	case s.Cut != nil:
		return s, last, d.verify(s.Cut)
	}
	return s, last, nil
}

// guarded returns what Pebble panics with: it does about damage that no checksum shows, as in where
// a block is.
func guarded(read func() error) (err error) {
	defer func() {
		if p := recover(); p != nil {
			err = fmt.Errorf("the log can't be read: %v", p)
		}
	}()
	return read()
}

// load opens what was found, to go on with it.
func load(d folder, found found, durability journal.Durability, f *failure) (*Journal, error) {
	g, err := newGuard(d)
	if err != nil {
		return nil, err
	}
	d.fs = g
	if err := d.make(cutsName); err != nil {
		return nil, err
	}
	highest, err := d.onlyCut(found.state.Cut)
	if err != nil {
		return nil, err
	}
	if err := d.make(logName); err != nil { // Pebble would let others read what is there
		return nil, err
	}
	log, err := openStore(d, durability, f)
	if err != nil {
		return nil, err
	}
	m, err := openMark(d)
	if err != nil {
		return nil, errors.Join(err, log.db.Close())
	}
	j := &Journal{folder: d, failure: f, mark: m, store: log, queue: newQueue(f, found.state.Begun > 0, found.last)}
	j.head = &head{folder: d, durability: durability, queue: j.queue, owner: found.owner, state: found.state}
	j.guard = g
	j.cuts.Store(highest)
	return j, nil
}

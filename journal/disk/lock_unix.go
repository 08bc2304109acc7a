//go:build unix

package disk

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"golang.org/x/sys/unix"
)

// checkUnlocked returns an error that names the holder if another process has locked the directory.
func (d directory) checkUnlocked() error {
	f, err := os.Open(d.join(lockName))
	if errors.Is(err, os.ErrNotExist) { // no process has opened the journal here
		return nil
	}
	if err != nil {
		return err
	}
	defer f.Close()

	// F_GETLK only asks whether the lock could be taken, and changes Type to F_UNLCK if so.
	lock := unix.Flock_t{Type: unix.F_WRLCK, Whence: io.SeekStart}
	if err := unix.FcntlFlock(f.Fd(), unix.F_GETLK, &lock); err != nil || lock.Type == unix.F_UNLCK {
		return err
	}

	holder, _ := d.read(holderName) // it only improves the message
	return fmt.Errorf("%s is in use by %s", d.path, strings.TrimSpace(string(holder)))
}

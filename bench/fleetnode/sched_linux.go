package fleetnode

import (
	"errors"
	"os"
	"strconv"

	"golang.org/x/sys/unix"
)

// useSchedIdle lets this process run only on cores that other processes leave idle. The policy
// belongs to a thread, and a new thread inherits it.
func useSchedIdle() error {
	changed := map[string]bool{}

	// A thread can start another one before its own policy changes, so list them until none is new.
	for {
		threads, err := os.ReadDir("/proc/self/task")
		if err != nil {
			return err
		}

		before := len(changed)
		for _, thread := range threads {
			id, err := strconv.Atoi(thread.Name())
			if err != nil {
				return err
			}
			err = unix.SchedSetAttr(id, &unix.SchedAttr{Policy: unix.SCHED_IDLE}, 0)
			if err != nil && !errors.Is(err, unix.ESRCH) { // the thread may have ended
				return err
			}
			changed[thread.Name()] = true
		}
		if len(changed) == before {
			return nil
		}
	}
}

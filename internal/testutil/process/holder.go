package process

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"
)

// A replica under server.Main has a second process on Linux; see package server/internal/holder.
// The functions in this file read /proc, and find nothing on other systems.

// holderTimeout is far more than a holder needs to start, or to free the memory.
const holderTimeout = time.Minute

// stat is the beginning of the file /proc/PID/stat.
type stat struct {
	pid, parent int
	name, state string
}

// readStat fails if the process does not exist, and if its name has a space.
func readStat(path string) (s stat, _ error) {
	text, err := os.ReadFile(path)
	if err != nil {
		return s, err
	}

	_, err = fmt.Sscan(string(text), &s.pid, &s.name, &s.state, &s.parent)
	s.name = strings.Trim(s.name, "()")
	return s, err
}

// FindHolder returns the ID of the memory holder of the process with the ID parent, or 0.
func FindHolder(parent int) int {
	paths, _ := filepath.Glob("/proc/[0-9]*/stat") // the pattern is valid
	for _, path := range paths {
		if s, err := readStat(path); err == nil && s.parent == parent && s.name == "memory-holder" {
			return s.pid
		}
	}
	return 0
}

// AwaitHolder waits until parent has a memory holder that has closed all files but its pipe, and
// returns the holder's ID.
func AwaitHolder(ctx context.Context, parent int) (pid int, _ error) {
	err := Poll(ctx, holderTimeout, func() error {
		pid = FindHolder(parent)
		if pid == 0 {
			return errors.New("the process has no memory holder")
		}

		files, err := os.ReadDir(fmt.Sprintf("/proc/%d/fd", pid))
		if err == nil && len(files) != 1 {
			return fmt.Errorf("the memory holder has %d files", len(files))
		}
		return err
	})
	return pid, err
}

// IsRunning reports whether a memory holder exists, and is no zombie. A zombie has freed the
// memory, and only waits for the process that has adopted it.
func IsRunning(pid int) bool {
	s, err := readStat(fmt.Sprintf("/proc/%d/stat", pid))
	return err == nil && s.state != "Z"
}

// AwaitExit waits until a memory holder has freed the memory, and has exited.
func AwaitExit(ctx context.Context, pid int) error {
	return Poll(ctx, holderTimeout, func() error {
		if IsRunning(pid) {
			return fmt.Errorf("the memory holder %d is still running", pid)
		}
		return nil
	})
}

//go:build unix

package process

import (
	"time"

	"golang.org/x/sys/unix"
)

// Now reads the system's monotonic clock. Unlike time.Now, it is comparable across processes.
func Now() time.Duration {
	var ts unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &ts); err != nil {
		panic(err)
	}
	return time.Duration(ts.Nano())
}

package meter

import (
	"errors"
	"os"
	"slices"
	"time"
)

// MeasureSyncLatency returns the median time to append and sync 4 KiB on the servers' file system.
func MeasureSyncLatency() (_ time.Duration, err error) {
	const times, page = 100, 4096
	f, err := os.CreateTemp("", "bench-syncs-")
	if err != nil {
		return 0, err
	}
	defer func() { err = errors.Join(err, f.Close(), os.Remove(f.Name())) }()
	took := make([]time.Duration, times)
	for i := range took {
		started := time.Now()
		if _, err := f.Write(make([]byte, page)); err != nil {
			return 0, err
		}
		if err := f.Sync(); err != nil {
			return 0, err
		}
		took[i] = time.Since(started)
	}
	slices.Sort(took)
	return took[times/2], nil
}

package disk

import (
	"fmt"

	"golang.org/x/sys/unix"
)

// fileID returns a value that distinguishes an immutable file from its copies, or "" if the file
// cannot be examined. Renaming, remounting and changing the owner preserve the value.
//
// It combines the inode number with the times of modification and creation. Inode numbers are
// reused, and backup tools restore modification times, but they cannot restore the time of
// creation.
func fileID(path string) string {
	var s unix.Statx_t
	if unix.Statx(unix.AT_FDCWD, path, 0, unix.STATX_INO|unix.STATX_MTIME|unix.STATX_BTIME, &s) != nil {
		return ""
	}
	return fmt.Sprintf("%d/%d.%09d/%d.%09d", s.Ino, s.Mtime.Sec, s.Mtime.Nsec, s.Btime.Sec, s.Btime.Nsec)
}

//go:build unix

package disk

import (
	"github.com/cockroachdb/pebble/v2/vfs"
	"golang.org/x/sys/unix"
)

// resize sets the size of a segment in bytes, if possible. It uses the descriptor, because the path
// may refer to another file by now.
func resize(f vfs.File, size int64) {
	if fd := f.Fd(); fd != vfs.InvalidFd { // an in-memory file has no descriptor
		// A failure is harmless, because readers ignore the bytes after the last record.
		_ = unix.Ftruncate(int(fd), size)
	}
}

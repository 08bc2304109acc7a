//go:build disturbed

package disk

import (
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
)

// Disturb is called before each operation that changes a file or a folder, and its error is the
// operation's: what it makes of a disk, a test has to say. It is set before a journal is opened.
// Only builds with the tag disturbed have it.
var Disturb = func() error { return nil }

// beneath is the file layer beneath a directory.
func newFS(string) (vfs.FS, error) {
	return errorfs.Wrap(vfs.Default, errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind.ReadOrWrite() != errorfs.OpIsWrite {
			return nil
		}
		return Disturb()
	})), nil
}

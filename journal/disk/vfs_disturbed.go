//go:build disturbed

package disk

import (
	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
)

// Disturb is a test hook that runs before each file system write and can delay or fail it. Set it
// before opening a journal. It exists only with the build tag disturbed.
//
// Unstable: this serves Understudy's own packages and tests, and may change in any release.
var Disturb = func() error { return nil }

// newFS returns a file system that calls Disturb before each write.
func newFS(string) (vfs.FS, error) {
	return errorfs.Wrap(vfs.Default, errorfs.InjectorFunc(func(op errorfs.Op) error {
		if op.Kind.ReadOrWrite() != errorfs.OpIsWrite {
			return nil
		}
		return Disturb()
	})), nil
}

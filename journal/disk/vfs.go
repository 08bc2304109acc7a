//go:build !powercut && !disturbed

package disk

import "github.com/cockroachdb/pebble/v2/vfs"

// newFS returns the file system for a directory. The build tags powercut and disturbed replace it
// to inject faults.
func newFS(string) (vfs.FS, error) { return vfs.Default, nil }

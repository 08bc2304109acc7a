//go:build !powercut && !disturbed

package disk

import "github.com/cockroachdb/pebble/v2/vfs"

// beneath is the file layer beneath a directory. Builds with the tag powercut have one that records
// what was synced, so that a power cut can be played.
func newFS(string) (vfs.FS, error) { return vfs.Default, nil }

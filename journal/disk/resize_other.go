//go:build !unix

package disk

import "github.com/cockroachdb/pebble/v2/vfs"

// resize would set the size of a segment. On this platform it does nothing, so a segment grows with
// each write.
func resize(vfs.File, int64) {}

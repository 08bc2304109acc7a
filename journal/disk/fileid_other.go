//go:build !linux

package disk

import (
	"os"
	"strconv"
)

// fileID returns a value that distinguishes an immutable file from copies that do not preserve its
// modification time, or "" if the file cannot be examined.
func fileID(path string) string {
	info, err := os.Stat(path)
	if err != nil {
		return ""
	}
	return strconv.FormatInt(info.ModTime().UnixNano(), 10)
}

//go:build !unix

package disk

import "errors"

// isUsed can't be told here without changing the directory.
func (directory) checkUnlocked() error {
	return errors.New("this system can't tell whether a process uses the directory")
}

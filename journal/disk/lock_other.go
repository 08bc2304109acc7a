//go:build !unix

package disk

import "errors"

// checkUnlocked would verify for Inspect that no process has locked the directory. On this platform
// it always fails, because testing the lock would modify the directory.
func (directory) checkUnlocked() error {
	return errors.New("check directory lock: not supported on this platform")
}

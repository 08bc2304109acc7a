//go:build !unix

package disk

import "errors"

// checkUnlocked always fails, because testing the lock would modify the directory.
func (directory) checkUnlocked() error {
	return errors.New("check directory lock: not supported on this platform")
}

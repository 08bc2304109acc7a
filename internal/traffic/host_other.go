//go:build !linux

package traffic

import "syscall"

// isAcknowledged reports false, because only Linux supplies the evidence.
func isAcknowledged(syscall.RawConn) bool { return false }

//go:build !linux

package traffic

import "syscall"

// isAcknowledged reports false, because only Linux supplies the evidence.
func isAcknowledged(syscall.RawConn) bool { return false }

// isClosed reports false for the same reason.
func isClosed(syscall.RawConn) bool { return false }

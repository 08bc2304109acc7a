//go:build !linux

package traffic

import "syscall"

// reportsLoss reports false, because only Linux supplies the evidence.
func reportsLoss(syscall.RawConn) bool { return false }

// isClosed reports false for the same reason.
func isClosed(syscall.RawConn) bool { return false }

//go:build unix

package server

import (
	"math"
	"net"
	"syscall"
)

// descriptorAndLimit returns the file descriptor of conn, and the number that all descriptors of
// the process must stay below. It reads the limit each time, because prlimit can change it.
func descriptorAndLimit(conn net.Conn) (fd, limit int, isKnown bool) {
	socket, ok := conn.(syscall.Conn)
	if !ok {
		return 0, 0, false
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return 0, 0, false
	}
	if err := raw.Control(func(descriptor uintptr) { fd = int(descriptor) }); err != nil {
		return 0, 0, false
	}

	var files syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_NOFILE, &files); err != nil {
		return 0, 0, false
	}
	return fd, int(min(files.Cur, math.MaxInt32)), true // RLIM_INFINITY would overflow
}

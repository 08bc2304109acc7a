package dial

import (
	"errors"
	"net"
	"time"

	"golang.org/x/sys/unix"
)

// SetTCPUserTimeout makes the kernel close conn if data that it has sent stays unacknowledged.
func SetTCPUserTimeout(conn *net.TCPConn, timeout time.Duration) error {
	raw, err := conn.SyscallConn()
	if err != nil {
		return err
	}

	var optionErr error
	err = raw.Control(func(fd uintptr) {
		optionErr = unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_USER_TIMEOUT, int(timeout.Milliseconds()))
	})
	return errors.Join(err, optionErr)
}

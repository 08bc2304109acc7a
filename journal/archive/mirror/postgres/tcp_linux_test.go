package postgres

import (
	"net"
	"syscall"
	"testing"
	"time"
)

func TestConnectionLimitsTheWaitForADeadServer(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	defer l.Close()
	s, err := Open("postgres://"+l.Addr().String(), "bank", "")
	check(t, err)

	conn, err := s.(*sink).config.DialFunc(t.Context(), "tcp", l.Addr().String())
	check(t, err)
	defer conn.Close()
	raw, err := conn.(*net.TCPConn).SyscallConn()
	check(t, err)

	const tcpUserTimeout = 0x12 // package syscall lacks it on some architectures
	var milliseconds int
	check(t, raw.Control(func(fd uintptr) {
		milliseconds, err = syscall.GetsockoptInt(int(fd), syscall.IPPROTO_TCP, tcpUserTimeout)
	}))
	check(t, err)
	if got := time.Duration(milliseconds) * time.Millisecond; got != time.Minute {
		t.Errorf("TCP_USER_TIMEOUT = %v, want 1m", got)
	}
}

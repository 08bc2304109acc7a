package traffic

import (
	"net"
	"syscall"
)

// A simulatedSocket has no kernel, and reports the same evidence itself.
type simulatedSocket interface{ HostAnswers() bool }

// Unwrap returns the socket below conn, as far as its wrappers have the method NetConn, like
// [crypto/tls.Conn].
func Unwrap(conn net.Conn) net.Conn {
	for {
		wrapper, ok := conn.(interface{ NetConn() net.Conn })
		if !ok {
			return conn
		}
		conn = wrapper.NetConn()
	}
}

// SetSocket sets the dialed connection that [Meter.HostAnswers] examines.
func (m *Meter) SetSocket(conn net.Conn) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.socket = conn
}

// Socket returns the connection that was last set, or nil. m may be nil.
func (m *Meter) Socket() net.Conn {
	if m == nil {
		return nil
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.socket
}

// HostAnswers reports whether the host at the other end has accepted the connection, and
// acknowledges what is sent on it. Its kernel does both even if the process is overloaded or
// stopped. A loss shows only once TCP retransmits, which is at least 200 ms after the write.
//
// Only Linux reports losses, and only for a TCP socket. Any other connection counts as answering,
// as behind a proxy, because a client that gave up on it would never reach an overloaded replica.
//
// The result is false if m is nil or has no socket. HostAnswers does not block.
func (m *Meter) HostAnswers() bool {
	switch conn := m.Socket().(type) {
	case nil:
		return false
	case simulatedSocket:
		return conn.HostAnswers()
	case syscall.Conn:
		raw, err := conn.SyscallConn()
		return err != nil || !reportsLoss(raw)
	default:
		return true
	}
}

// IsClosed reports whether either end has closed or reset the connection. The kernel knows that
// before an overloaded process has read it. Without the kernel's evidence the result is false.
func (m *Meter) IsClosed() bool {
	conn, ok := m.Socket().(syscall.Conn)
	if !ok {
		return false
	}

	raw, err := conn.SyscallConn()
	return err == nil && isClosed(raw)
}

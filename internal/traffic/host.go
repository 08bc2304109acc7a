package traffic

import (
	"net"
	"syscall"
)

// A simulatedSocket has no kernel, and reports the same evidence itself.
type simulatedSocket interface{ HostAnswers() bool }

// SetSocket sets the dialed connection that [Meter.HostAnswers] examines.
func (m *Meter) SetSocket(conn net.Conn) {
	var hostAnswers func() bool
	switch conn := conn.(type) {
	case simulatedSocket:
		hostAnswers = conn.HostAnswers
	case syscall.Conn:
		if raw, err := conn.SyscallConn(); err == nil {
			hostAnswers = func() bool { return isAcknowledged(raw) }
		}
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	m.socket = conn
	m.hostAnswers = hostAnswers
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
// acknowledges what is sent on it. Its kernel does both even if the process is busy or stopped. A
// loss shows only once TCP retransmits, which is at least 200 ms after the write.
//
// Without evidence the result is false: on other systems than Linux, if the connection hides its
// TCP socket, and if m is nil. It does not block.
func (m *Meter) HostAnswers() bool {
	if m == nil {
		return false
	}
	m.mu.Lock()
	hostAnswers := m.hostAnswers
	m.mu.Unlock()

	return hostAnswers != nil && hostAnswers()
}

// IsClosed reports whether either end has closed or reset the connection. The kernel knows that
// before a busy process has read it. Without evidence the result is false, as for HostAnswers.
func (m *Meter) IsClosed() bool {
	conn, ok := m.Socket().(syscall.Conn)
	if !ok {
		return false
	}

	raw, err := conn.SyscallConn()
	return err == nil && isClosed(raw)
}

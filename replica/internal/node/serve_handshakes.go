package node

import (
	"net"
	"slices"
	"sync"
	"syscall"
	"time"
)

// handshakeTimeout is the time after which a gRPC server abandons a handshake by default.
const handshakeTimeout = 2 * time.Minute

// A handshakeListener remembers the connections that may still be in their handshake. A gRPC server
// does not close those when it stops, but waits for them, so one silent client would delay the
// exit.
//
// It returns the connections unwrapped, because gRPC and credentials inspect their types.
type handshakeListener struct {
	net.Listener

	mu      sync.Mutex // guards the fields below
	recent  []acceptedConn
	pruneAt int // the length of recent at which Accept prunes it
	aborted bool
}

type acceptedConn struct {
	conn net.Conn
	at   time.Time
}

// Accept implements net.Listener.
func (l *handshakeListener) Accept() (net.Conn, error) {
	conn, err := l.Listener.Accept()
	if err == nil && !l.remember(conn) {
		_ = conn.Close() // its handshake fails at once
	}
	return conn, err
}

// remember adds conn to the recent connections. It returns false after abort.
func (l *handshakeListener) remember(conn net.Conn) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if len(l.recent) >= l.pruneAt {
		l.recent = slices.DeleteFunc(l.recent, func(c acceptedConn) bool {
			return time.Since(c.at) > handshakeTimeout || isClosedSocket(c.conn)
		})
		l.pruneAt = 2 * len(l.recent)
	}

	l.recent = append(l.recent, acceptedConn{conn, time.Now()})
	return !l.aborted
}

// abort ends all handshakes. It also closes recent connections that have completed theirs, so call
// it only just before the server's Stop.
func (l *handshakeListener) abort() {
	l.mu.Lock()
	recent := l.recent
	l.recent = nil
	l.aborted = true
	l.mu.Unlock()

	for _, c := range recent {
		_ = c.conn.Close() // it may be closed already
	}
}

// isClosedSocket reports whether conn is a socket that this process has closed.
func isClosedSocket(conn net.Conn) bool {
	socket, ok := conn.(syscall.Conn)
	if !ok {
		return false
	}
	raw, err := socket.SyscallConn()
	return err == nil && raw.Control(func(uintptr) {}) != nil
}

package netfault

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/understudy-rpc/understudy/internal/traffic"
)

// A ConnSet tracks dialed connections so that they can be made half-open, as when a NAT drops its
// mappings. The zero value is an empty set. Its methods are safe for concurrent use.
type ConnSet struct {
	mu    sync.Mutex // guards conns
	conns map[*trackedConn]struct{}
}

// Track returns a Dialer that dials with d and adds each connection to the set.
func (s *ConnSet) Track(d Dialer) Dialer {
	return func(ctx context.Context, addr string) (net.Conn, error) {
		conn, err := d(ctx, addr)
		if err != nil {
			return nil, err
		}
		c := &trackedConn{Conn: conn, set: s, closed: make(chan struct{})}
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.conns == nil {
			s.conns = map[*trackedConn]struct{}{}
		}
		s.conns[c] = struct{}{}
		return c, nil
	}
}

// HalfOpen is like [Link.HalfOpen] for the connections in the set.
func (s *ConnSet) HalfOpen() {
	s.mu.Lock()
	defer s.mu.Unlock()
	for c := range s.conns {
		c.halfOpen.Store(true)
		_ = c.SetReadDeadline(time.Now()) // it fails only when the connection is closed
	}
	clear(s.conns)
}

// trackedConn is a connection in a ConnSet. Only one goroutine may read from it, as in gRPC.
type trackedConn struct {
	net.Conn
	set      *ConnSet
	halfOpen atomic.Bool
	once     sync.Once
	closed   chan struct{}
	draining bool // accessed only by the reader
}

// Read blocks until Close once the connection is half-open. Incoming data is discarded, so the
// peer's writes never block.
func (c *trackedConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	if !c.halfOpen.Load() {
		return n, err
	}
	if !c.draining {
		c.draining = true
		go func() {
			_ = c.SetReadDeadline(time.Time{})
			_, _ = io.Copy(io.Discard, c.Conn)
		}()
	}
	<-c.closed
	return 0, net.ErrClosed
}

func (c *trackedConn) Write(b []byte) (int, error) {
	if c.halfOpen.Load() {
		return len(b), nil
	}
	return c.Conn.Write(b)
}

// HostAnswers reports the loss once the connection is half-open, because the kernel knows nothing
// of the discarded writes; see package traffic.
func (c *trackedConn) HostAnswers() bool {
	var kernel traffic.Meter
	kernel.SetSocket(c.Conn)
	return !c.halfOpen.Load() && kernel.HostAnswers()
}

// SyscallConn exposes the socket, so that a client can ask the kernel whether it is closed.
func (c *trackedConn) SyscallConn() (syscall.RawConn, error) {
	socket, ok := c.Conn.(syscall.Conn)
	if !ok {
		return nil, errors.ErrUnsupported
	}
	raw, err := socket.SyscallConn()
	return trackedSocket{raw, c}, err
}

// SetKeepAliveConfig configures the keepalive probes of the socket.
func (c *trackedConn) SetKeepAliveConfig(config net.KeepAliveConfig) error {
	socket, ok := c.Conn.(*net.TCPConn)
	if !ok {
		return errors.ErrUnsupported
	}
	return socket.SetKeepAliveConfig(config)
}

type trackedSocket struct {
	syscall.RawConn
	conn *trackedConn
}

// Control fails once the connection is half-open, because the peer's FIN must be lost too. The
// error must not be net.ErrClosed: a client requests no replacement for a closed connection.
func (s trackedSocket) Control(f func(fd uintptr)) error {
	if s.conn.halfOpen.Load() {
		return errors.ErrUnsupported
	}
	return s.RawConn.Control(f)
}

// Close leaves the socket of a half-open connection open, so that the peer receives no FIN.
func (c *trackedConn) Close() error {
	c.set.mu.Lock()
	delete(c.set.conns, c)
	c.set.mu.Unlock()
	c.once.Do(func() { close(c.closed) })
	if c.halfOpen.Load() {
		return nil
	}
	return c.Conn.Close()
}

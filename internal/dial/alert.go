package dial

import (
	"context"
	"errors"
	"net"
	"sync"

	"google.golang.org/grpc/credentials"
)

// ReportAlerts returns credentials that behave like creds, except that a connection which the
// server rejects fails with the server's TLS alert, such as "tls: certificate required". It
// does not change connections without TLS.
//
// In TLS 1.3 the client's handshake ends before the server has checked the client's certificate.
// gRPC then writes its preface while it waits for the server's. If the server has already closed
// the connection, grpc-go 1.85.0 reports "broken pipe" and discards the alert, which names the
// cause.
func ReportAlerts(creds credentials.TransportCredentials) credentials.TransportCredentials {
	return alertCredentials{creds}
}

type alertCredentials struct {
	credentials.TransportCredentials
}

// ClientHandshake implements credentials.TransportCredentials.
func (c alertCredentials) ClientHandshake(
	ctx context.Context, authority string, dialed net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.TransportCredentials.ClientHandshake(ctx, authority, dialed)
	if err != nil {
		return nil, nil, err
	}

	// Only TLS has alerts. The type of info cannot tell, because SPIFFE libraries wrap a TLSInfo.
	isTLS := info != nil && info.AuthType() == "tls"
	if !isTLS {
		return conn, info, nil
	}
	return &alertConn{Conn: conn, attemptEnded: ctx.Done(), hasRead: make(chan struct{})}, info, nil
}

// Clone implements credentials.TransportCredentials.
func (c alertCredentials) Clone() credentials.TransportCredentials {
	return alertCredentials{c.TransportCredentials.Clone()}
}

// An alertConn is a TLS connection on which a failed write reports the server's alert. A server
// that rejects the handshake sends nothing else, so only the first read can return such an alert.
type alertConn struct {
	net.Conn
	attemptEnded <-chan struct{} // closed when gRPC has finished or abandoned its attempt to connect

	once         sync.Once
	hasRead      chan struct{} // closed when the first read has returned
	firstReadErr error         // set before hasRead is closed
}

// Read implements net.Conn.
func (c *alertConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.once.Do(func() {
		c.firstReadErr = err
		close(c.hasRead)
	})
	return n, err
}

// Write implements net.Conn.
func (c *alertConn) Write(b []byte) (int, error) {
	n, err := c.Conn.Write(b)
	if err == nil {
		return n, nil
	}

	// Wait for the first read, which may return the alert. gRPC reads in another goroutine, and a
	// read of a broken socket returns at once. If only writes fail, the end of the attempt keeps
	// this write from waiting forever.
	select {
	case <-c.hasRead:
		if isAlert(c.firstReadErr) {
			return n, c.firstReadErr
		}
	case <-c.attemptEnded:
	}
	return n, err
}

// isAlert reports whether err is an alert from the other end, for which crypto/tls exports no type.
func isAlert(err error) bool {
	op, ok := errors.AsType[*net.OpError](err)
	return ok && op.Op == "remote error"
}

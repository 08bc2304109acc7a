package netfault

import (
	"context"
	"errors"
	"net"
	"syscall"

	"google.golang.org/grpc/credentials"
)

// ErrRejected is the TLS alert that the connections of [RejectedCredentials] return.
var ErrRejected = &net.OpError{Op: "remote error", Err: errors.New("tls: certificate required")}

// RejectedCredentials returns a client's credentials whose connections behave as if a TLS 1.3
// server had rejected the client's certificate and closed at once: the handshake succeeds, each
// write fails with EPIPE, and each read returns [ErrRejected].
func RejectedCredentials() credentials.TransportCredentials {
	return rejectedCredentials{credentials.NewTLS(nil)}
}

type rejectedCredentials struct {
	credentials.TransportCredentials
}

// wrappedInfo hides the type of a TLSInfo, as the credentials of SPIFFE libraries do.
type wrappedInfo struct{ credentials.AuthInfo }

// ClientHandshake implements credentials.TransportCredentials.
func (rejectedCredentials) ClientHandshake(
	_ context.Context, _ string, dialed net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return rejectedConn{dialed}, wrappedInfo{credentials.TLSInfo{}}, nil
}

type rejectedConn struct{ net.Conn }

func (rejectedConn) Read([]byte) (int, error)  { return 0, ErrRejected }
func (rejectedConn) Write([]byte) (int, error) { return 0, syscall.EPIPE }

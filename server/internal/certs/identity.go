package certs

import (
	"context"
	"net"
	"sync"

	"google.golang.org/grpc/credentials"

	"github.com/understudy-rpc/understudy/transport"
)

// An Identity is the principal of the certificate that a client's connections present. It is safe
// for concurrent use.
//
// A client declares its principal before gRPC picks a connection, so all of them must have the same
// one. When a handshake loads a certificate with another principal, the Identity closes the older
// connections.
type Identity struct {
	source *Source

	mu        sync.Mutex // guards the fields below
	principal string
	conns     map[*trackedConn]bool // open, and with that principal
}

// NewIdentity returns the Identity for the certificate of s.
func (s *Source) NewIdentity() *Identity {
	return &Identity{source: s, principal: s.load().principal(), conns: map[*trackedConn]bool{}}
}

// principal returns "" if b has no certificate.
func (b bundle) principal() string {
	if b.own == nil {
		return ""
	}
	return transport.CertificatePrincipal(b.own[0].Leaf)
}

// Principal returns the current principal, or "" for a client without a certificate. It is an
// argument for transport.WithPrincipal.
func (id *Identity) Principal(context.Context) string {
	id.mu.Lock()
	defer id.mu.Unlock()
	return id.principal
}

// Credentials is like Source.ClientCredentials for the connections of id.
func (id *Identity) Credentials(name string) credentials.TransportCredentials {
	return identityCredentials{credentials.NewTLS(nil), id, name}
}

// track loads the certificates for a new connection. The result replaces conn.
func (id *Identity) track(conn net.Conn) (net.Conn, bundle) {
	b := id.source.load()
	id.mu.Lock()
	defer id.mu.Unlock()
	if principal := b.principal(); principal != id.principal {
		for old := range id.conns {
			_ = old.Conn.Close() // gRPC reconnects
		}
		clear(id.conns)
		id.principal = principal
	}
	tracked := &trackedConn{conn, id}
	id.conns[tracked] = true
	return tracked, b
}

type trackedConn struct {
	net.Conn
	id *Identity
}

// Close implements net.Conn.
func (c *trackedConn) Close() error {
	c.id.mu.Lock()
	delete(c.id.conns, c)
	c.id.mu.Unlock()
	return c.Conn.Close()
}

type identityCredentials struct {
	credentials.TransportCredentials
	id   *Identity
	name string
}

// ClientHandshake implements credentials.TransportCredentials.
func (c identityCredentials) ClientHandshake(
	ctx context.Context, _ string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	conn, b := c.id.track(conn)
	return b.clientHandshake(ctx, c.name, conn) // closes conn if it fails
}

// Clone implements credentials.TransportCredentials.
func (c identityCredentials) Clone() credentials.TransportCredentials { return c }

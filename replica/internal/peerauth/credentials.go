package peerauth

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc/credentials"

	"github.com/understudy-rpc/understudy/internal/logs"
)

// recheckInterval is how often the roles of open connections and the replica's own certificates are
// checked again.
const recheckInterval = time.Minute

// guardedCredentials identifies the other end after each handshake of the user's credentials.
type guardedCredentials struct {
	credentials.TransportCredentials
	guard *Guard
}

// authInfo carries a caller's identity from the handshake to the connection's RPCs.
type authInfo struct {
	credentials.AuthInfo
	caller identity
}

// ServerHandshake implements credentials.TransportCredentials.
func (c guardedCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	g := c.guard
	addr := raw.RemoteAddr().String()
	conn, info, err := c.TransportCredentials.ServerHandshake(raw)
	if err != nil {
		if !errors.Is(err, io.EOF) { // a TCP probe
			g.log.RateLimited(g.clock(), slog.LevelInfo, "handshake failed on the peer port", "addr", addr,
				"err", logs.Truncate(err.Error()))
		}
		return nil, nil, err
	}
	caller := g.identify(info, addr)
	return g.supervise(conn, raw, caller), authInfo{info, caller}, nil
}

// ClientHandshake implements credentials.TransportCredentials. It fails unless the server is a
// replica: a backup would accept any state from it, and a primary would send it requests.
func (c guardedCredentials) ClientHandshake(
	ctx context.Context, authority string, raw net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := c.TransportCredentials.ClientHandshake(ctx, authority, raw)
	if err != nil {
		return nil, nil, err
	}
	server := c.guard.identify(info, authority)
	if server.role != Replica {
		_ = raw.Close()
		return nil, nil, fmt.Errorf("replica: the peer is not a replica: %s", server.describe())
	}
	return c.guard.supervise(conn, raw, server), info, nil
}

// Clone implements credentials.TransportCredentials.
func (c guardedCredentials) Clone() credentials.TransportCredentials {
	return guardedCredentials{c.TransportCredentials.Clone(), c.guard}
}

// supervise returns conn, and closes it when the certificate of id expires or its role changes. TLS
// checks a certificate only in the handshake, and a replication stream can last for months.
func (g *Guard) supervise(conn, raw net.Conn, id identity) net.Conn {
	if id.isAnonymous() {
		return conn
	}
	closed := make(chan struct{})
	go func() {
		if reason := g.awaitInvalid(id, closed); reason != "" {
			g.limitedLog(id).RateLimited(g.clock(), slog.LevelInfo, "closing a peer connection", "peer", id.name,
				"addr", id.addr, "reason", reason)
			_ = raw.Close() // closing conn could block on the TLS alert
		}
	}()
	return supervisedConn{conn, sync.OnceFunc(func() { close(closed) })}
}

// awaitInvalid returns why id is no longer valid, or "" once closed is closed. It reads the wall
// clock only once, so that a later jump does not end every connection.
func (g *Guard) awaitInvalid(id identity, closed <-chan struct{}) (reason string) {
	expired := time.NewTimer(time.Until(id.notAfter.Add(time.Millisecond))) // notAfter is still valid
	defer expired.Stop()
	recheck := time.NewTicker(recheckInterval)
	defer recheck.Stop()
	for {
		select {
		case <-closed:
			return ""
		case <-expired.C:
			return "its certificate has expired"
		case <-recheck.C:
			if g.roleOf(id.cert) != id.role {
				return "its role has changed"
			}
		}
	}
}

// supervisedConn ends the goroutine of supervise when it is closed.
type supervisedConn struct {
	net.Conn
	stop func()
}

// Close implements net.Conn.
func (c supervisedConn) Close() error {
	c.stop()
	return c.Conn.Close()
}

package peerauth

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"strings"
	"time"

	"google.golang.org/grpc/credentials"

	"github.com/understudy-rpc/understudy/internal/logs"
)

const (
	selfHandshakeTimeout = 5 * time.Second
	warningInterval      = time.Hour // between warnings about the replica's own certificate
)

// Check decides whether the peer port accepts anonymous callers, and returns an error if it would
// have to without the user's consent, or if other replicas would reject this one's role. addr is
// the advertised address. Check must be called once, before the port is served.
//
// If the credentials authenticate this replica, every caller must authenticate, even with
// Config.Insecure. Otherwise an observer could gain access by omitting its certificate.
func (g *Guard) Check(ctx context.Context, addr string, loopback bool) error {
	if !g.usesTLS() {
		if !loopback && !g.config.Insecure {
			return fmt.Errorf("replica: peer listener %s is reachable from other hosts; configure mutual TLS with "+
				"replica.WithPeerListener, or allow plaintext with replica.WithInsecurePeers", addr)
		}
		g.open.Store(true)
		return nil
	}
	asClient, asServer, err := g.identifySelf(ctx, addr)
	switch {
	case err != nil: // the cause may be temporary; Monitor reports it
		return nil
	case (asClient.isAnonymous() || asServer.isAnonymous()) && g.config.Insecure:
		g.open.Store(true)
		return nil
	case asClient.isAnonymous() || asServer.isAnonymous():
		return fmt.Errorf("replica: peer listener %s does not use mutual TLS; pass replica.WithPeerListener "+
			"credentials that present and verify certificates at both ends, or use replica.WithInsecurePeers", addr)
	}
	return checkOwnRoles(asClient, asServer)
}

func (g *Guard) usesTLS() bool { return g.config.Server.Info().SecurityProtocol == "tls" }

func checkOwnRoles(own ...identity) error {
	for _, id := range own {
		if id.role != Replica {
			return fmt.Errorf("replica: own peer certificate lacks the role replica: %s", id.describe())
		}
	}
	return nil
}

// Monitor checks the replica's own certificates until ctx is done, and warns if they are expiring
// or unusable. It sees renewed ones if the credentials load them for each handshake.
func (g *Guard) Monitor(ctx context.Context, addr string) {
	if !g.usesTLS() {
		return
	}
	ticker := time.NewTicker(recheckInterval)
	defer ticker.Stop()
	var quietUntil time.Duration
	for {
		asClient, asServer, err := g.identifySelf(ctx, addr)
		if err == nil {
			err = checkOwnRoles(asClient, asServer)
		}
		if ctx.Err() != nil {
			return
		}
		hasVerdict := !errors.Is(err, errSelfTimeout)
		if hasVerdict {
			g.recordProblem(errors.Join(g.reloadError(), err))
		}

		switch own, now := g.Certificate(), g.clock(); {
		case !hasVerdict:
		case err == nil && (own == nil || !own.Expiring):
			quietUntil = 0
		case now < quietUntil:
		case err != nil:
			quietUntil = now + warningInterval
			g.log.Warn("this replica's peer credentials reject its own certificate", "err", err)
		default:
			quietUntil = now + warningInterval
			g.log.Warn("peer certificate expires soon; renew it", "not_after", own.NotAfter)
		}
		select {
		case <-ticker.C:
		case <-ctx.Done():
			return
		}
	}
}

// reloadError returns why the credentials have refused a renewal. A handshake cannot reveal that,
// because they still present the previous certificate.
func (g *Guard) reloadError() error {
	if reloader, ok := g.config.Server.(interface{ ReloadError() error }); ok {
		return reloader.ReloadError()
	}
	return nil
}

func (g *Guard) recordProblem(err error) {
	if err == nil {
		g.problem.Store(nil)
		return
	}

	// The status is a protobuf message, whose strings must be valid UTF-8.
	g.problem.Store(new(strings.ToValidUTF8(logs.Truncate(err.Error()), "")))
}

// CertificateStatus converts to replica.CertificateStatus, which documents the fields.
type CertificateStatus struct {
	NotAfter time.Time
	Expiring bool
	Error    string
}

// Certificate describes the replica's own certificates as of their last successful handshake, and
// the error of their last check. It returns nil if there is neither.
func (g *Guard) Certificate() *CertificateStatus {
	v := g.own.Load()
	problem := g.problem.Load()
	if v == nil && problem == nil {
		return nil
	}

	s := new(CertificateStatus)
	if v != nil {
		s.NotAfter = v.notAfter
		s.Expiring = !time.Now().Before(v.warnAt)
	}
	if problem != nil {
		s.Error = *problem
	}
	return s
}

// errSelfTimeout says nothing about the certificates. The process may only lack CPU time.
var errSelfTimeout = errors.New("the handshake with itself has timed out")

// identifySelf connects the client credentials to the server credentials in memory, because
// credentials reveal neither their certificates nor their policy. It returns the identities that a
// replica with the same configuration would see, and records their validity.
func (g *Guard) identifySelf(ctx context.Context, addr string) (asClient, asServer identity, err error) {
	ctx, cancel := context.WithTimeout(ctx, selfHandshakeTimeout)
	defer cancel()
	defer func() {
		if err != nil && ctx.Err() != nil { // the timeout closes the pipe, which causes various errors
			err = errSelfTimeout
		}
	}()
	clientConn, serverConn := bufferedPipe(ctx)
	var seenByServer credentials.AuthInfo
	accepted := make(chan error, 1)
	go func() {
		var err error
		_, seenByServer, err = g.config.Server.ServerHandshake(serverConn)
		accepted <- err
	}()
	_, seenByClient, err := g.config.Client.ClientHandshake(ctx, addr, clientConn)
	if err != nil {
		return identity{}, identity{}, err
	}
	select {
	case err = <-accepted:
	case <-ctx.Done():
	}
	if err := cmp.Or(err, ctx.Err()); err != nil {
		return identity{}, identity{}, err
	}
	asClient = g.identify(seenByServer, addr)
	asServer = g.identify(seenByClient, addr)
	if !asClient.isAnonymous() && !asServer.isAnonymous() {
		g.own.Store(new(asClient.intersect(asServer.validity)))
	}
	return asClient, asServer, nil
}

// bufferedPipe is like net.Pipe, but a write does not wait for the reader: TLS sends session
// tickets and alerts that the other end never reads. The pipe is closed when ctx is done.
func bufferedPipe(ctx context.Context) (a, b net.Conn) {
	a, innerA := net.Pipe()
	b, innerB := net.Pipe()
	go func() { _, _ = io.Copy(innerA, innerB) }()
	go func() { _, _ = io.Copy(innerB, innerA) }()
	context.AfterFunc(ctx, func() {
		_ = innerA.Close()
		_ = innerB.Close()
	})
	return a, b
}

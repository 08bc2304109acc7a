package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/usertext"
)

// loadTLS reads a directory as package server does: ca.crt is required, and tls.crt and tls.key are
// optional. It returns nil, which means plaintext, if dir is empty.
func loadTLS(dir string) (config *tls.Config, _ error) {
	if dir == "" {
		return config, nil
	}
	caFile := filepath.Join(dir, "ca.crt")
	text, err := usertext.ReadFile(caFile)
	if err != nil {
		return nil, fmt.Errorf("%w; name a directory with ca.crt, tls.crt and tls.key", err)
	}
	cas, err := usertext.ParseCAs(caFile, text)
	if err != nil {
		return nil, err
	}
	config = &tls.Config{MinVersion: tls.VersionTLS12, RootCAs: cas}

	certFile := filepath.Join(dir, "tls.crt")
	keyFile := filepath.Join(dir, "tls.key")
	if isMissing(certFile) && isMissing(keyFile) {
		return config, nil
	}
	own, err := loadKeyPair(certFile, keyFile)
	if err != nil {
		return nil, fmt.Errorf("load %s and %s: %w", certFile, keyFile, err)
	}
	config.Certificates = []tls.Certificate{own}
	return config, nil
}

func loadKeyPair(certFile, keyFile string) (tls.Certificate, error) {
	chain, err := usertext.ReadFile(certFile)
	if err != nil {
		return tls.Certificate{}, err
	}
	key, err := usertext.ReadFile(keyFile)
	if err != nil {
		return tls.Certificate{}, err
	}
	return usertext.ParseKeyPair(chain, key)
}

func isMissing(file string) bool {
	_, err := os.Stat(file)
	return errors.Is(err, fs.ErrNotExist)
}

const setTLS = "set --tls or UNDERSTUDY_TLS to a directory with ca.crt, tls.crt and tls.key"

var errNoCertificate = errors.New("was not contacted: a certificate is required; " + setTLS)

// checkPlaintext returns an error if a connection to r at addr would be plaintext without consent.
func (c cluster) checkPlaintext(r election.Replica, addr string) error {
	if c.tls == nil && !c.insecure && !isLoopback(addr) {
		return fmt.Errorf("%s at %s %w", r.Name, addr, errNoCertificate)
	}
	return nil
}

// gRPC exposes the cause of a failed connection only in the status message.
var (
	// handshakeFailure matches a transport that failed although the dial succeeded.
	handshakeFailure = regexp.MustCompile(`preface|write tcp `)
	notTLS           = regexp.MustCompile(`does not look like a TLS handshake`)
	badCertificate   = regexp.MustCompile(`remote error: tls: |x509: |the server's certificate `)
)

func isConnectionError(err error, cause *regexp.Regexp) bool {
	s := status.Convert(err)
	return s.Code() == codes.Unavailable && cause.MatchString(s.Message())
}

// plaintextHint returns advice if err suggests that a TLS server dropped a plaintext connection.
func (c cluster) plaintextHint(err error) string {
	if c.tls != nil || !isConnectionError(err, handshakeFailure) {
		return ""
	}
	return " (using plaintext because --tls is not set)"
}

// checkTLSMismatch returns an error with a remedy if a call to r at addr failed with err because
// the two sides disagree about TLS, which no retry can resolve. Otherwise it returns nil.
func (g *group) checkTLSMismatch(ctx context.Context, r election.Replica, addr string, err error) error {
	switch {
	case isConnectionError(err, notTLS):
		return fmt.Errorf("%s at %s does not use TLS; remove --tls and UNDERSTUDY_TLS", r.Name, addr)
	case isConnectionError(err, badCertificate):
		return fmt.Errorf("%s at %s: %s; check the certificates in --tls", r.Name, addr, status.Convert(err).Message())
	case g.plaintextHint(err) != "" && g.usesTLS(ctx, r, addr):
		return fmt.Errorf("%s at %s requires TLS; %s", r.Name, addr, setTLS)
	}
	return nil
}

// usesTLS reports whether r presents a certificate at addr. A dropped connection does not prove
// that, because a replica that is crashing drops connections too.
func (g *group) usesTLS(ctx context.Context, r election.Replica, addr string) bool {
	conn, err := g.dial(ctx, addr, r)
	if err != nil {
		return false
	}
	defer conn.Close()
	// Without CAs the verification fails, so the handshake ends at the server's certificate.
	config := &tls.Config{ServerName: g.name, RootCAs: x509.NewCertPool(), NextProtos: []string{"h2"}}
	err = tls.Client(conn, config).HandshakeContext(ctx)
	return errors.As(err, new(*tls.CertificateVerificationError))
}

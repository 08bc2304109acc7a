// Package certs provides TLS credentials that follow a directory of certificates.
package certs

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"sync"

	"google.golang.org/grpc/credentials"
)

// A Source holds the CAs in one file and the key pair in tls.crt and tls.key of a directory. It
// reads the files for each handshake. While they are unusable, as in the middle of a renewal, it
// keeps the last valid contents. It is safe for concurrent use.
type Source struct {
	paths [3]string // CAs, certificate, key

	mu      sync.Mutex // guards the fields below, and orders reads of the files
	pems    [3]string  // the contents from which current was parsed
	current bundle
	failure string // the error of the last reload, so that it is logged once
}

type bundle struct {
	cas *x509.CertPool
	own []tls.Certificate // empty if the directory has no key pair
}

// Open returns the Source for dir. The CAs are in caFile, or in ca.crt of dir if that is empty.
func Open(dir, caFile string) (*Source, error) {
	if caFile == "" {
		caFile = filepath.Join(dir, "ca.crt")
	}
	s := &Source{paths: [3]string{caFile, filepath.Join(dir, "tls.crt"), filepath.Join(dir, "tls.key")}}
	return s, s.reload()
}

// reload reads the three files in s.paths: the CAs, the certificate and its key. It leaves s
// unchanged after an error. The caller must hold s.mu.
func (s *Source) reload() error {
	// A client may have only the CAs. But once a key pair was loaded, a missing or empty file is an
	// error, so that the process keeps its identity in the middle of a renewal.
	hadKeyPair := s.current.own != nil
	var pems [3]string
	for i, path := range s.paths {
		b, err := os.ReadFile(path)
		isOmitted := i > 0 && !hadKeyPair && errors.Is(err, fs.ErrNotExist)
		if err != nil && !isOmitted {
			return err
		}
		pems[i] = string(b)
	}

	// Skip the parsing if nothing has changed since a successful load.
	if pems == s.pems && s.current.cas != nil {
		return nil
	}

	next := bundle{cas: x509.NewCertPool()}
	if !next.cas.AppendCertsFromPEM([]byte(pems[0])) {
		return fmt.Errorf("%s contains no PEM certificate", s.paths[0])
	}

	if pems[1] != "" || pems[2] != "" || hadKeyPair {
		pair, err := tls.X509KeyPair([]byte(pems[1]), []byte(pems[2]))
		if err == nil && pair.Leaf == nil { // with GODEBUG=x509keypairleaf=0
			pair.Leaf, err = x509.ParseCertificate(pair.Certificate[0])
		}
		if err != nil {
			return fmt.Errorf("load %s and %s: %w", s.paths[1], s.paths[2], err)
		}
		next.own = []tls.Certificate{pair}
	}

	s.pems = pems
	s.current = next
	return nil
}

// load returns the latest valid contents of the files.
func (s *Source) load() bundle {
	s.mu.Lock()
	err := s.reload()
	current := s.current
	previous := s.failure
	s.failure = fmt.Sprint(err)
	s.mu.Unlock()
	if err != nil && err.Error() != previous {
		slog.Warn("cannot reload certificates; using the previous ones", "err", err)
	}
	return current
}

// CheckOwn returns an error unless the CAs accept tls.crt for name, as a server and as a client.
func (s *Source) CheckOwn(name string) error {
	return s.check(name, x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth)
}

// CheckClient returns an error unless the CAs accept tls.crt as a client.
func (s *Source) CheckClient() error { return s.check("", x509.ExtKeyUsageClientAuth) }

// check verifies tls.crt for each of the usages, and for name unless that is empty.
func (s *Source) check(name string, usages ...x509.ExtKeyUsage) error {
	b := s.load()
	if b.own == nil {
		return fmt.Errorf("%s does not exist", s.paths[1])
	}
	chain, err := x509.ParseCertificates(slices.Concat(b.own[0].Certificate...))
	for _, usage := range usages {
		if err == nil {
			err = b.verify(chain, name, usage)
		}
	}
	if err != nil {
		return fmt.Errorf("%s: %w", s.paths[1], err)
	}
	return nil
}

// Leaf returns the certificate in tls.crt, or nil if there is none.
func (s *Source) Leaf() *x509.Certificate {
	if own := s.load().own; own != nil {
		return own[0].Leaf
	}
	return nil
}

func (b bundle) verify(chain []*x509.Certificate, name string, usage x509.ExtKeyUsage) error {
	opts := x509.VerifyOptions{Roots: b.cas, Intermediates: x509.NewCertPool(), DNSName: name,
		KeyUsages: []x509.ExtKeyUsage{usage}}
	for _, c := range chain[1:] {
		opts.Intermediates.AddCert(c)
	}
	_, err := chain[0].Verify(opts)
	return err
}

// ServerCredentials returns credentials that authenticate clients as auth specifies. verify may be
// nil; see tls.Config.VerifyConnection.
func (s *Source) ServerCredentials(
	auth tls.ClientAuthType, verify func(tls.ConnectionState) error,
) credentials.TransportCredentials {
	return credentials.NewTLS(&tls.Config{GetConfigForClient: func(*tls.ClientHelloInfo) (*tls.Config, error) {
		b := s.load()
		return &tls.Config{Certificates: b.own, ClientCAs: b.cas, ClientAuth: auth, VerifyConnection: verify,
			SessionTicketsDisabled: true}, nil // a resumed session would outlive its CA
	}})
}

// ClientCredentials returns credentials that accept a server whose certificate is valid for name,
// whatever its address.
func (s *Source) ClientCredentials(name string) credentials.TransportCredentials {
	return clientCredentials{credentials.NewTLS(nil), s, name}
}

// clientCredentials builds a tls.Config for each handshake, because crypto/tls has no callback for
// a client's CAs, and verification in a callback would leave VerifiedChains empty.
type clientCredentials struct {
	credentials.TransportCredentials
	source *Source
	name   string
}

// ClientHandshake implements credentials.TransportCredentials.
func (c clientCredentials) ClientHandshake(
	ctx context.Context, _ string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return c.source.load().clientHandshake(ctx, c.name, conn)
}

func (b bundle) clientHandshake(
	ctx context.Context, name string, conn net.Conn,
) (net.Conn, credentials.AuthInfo, error) {
	return credentials.NewTLS(&tls.Config{Certificates: b.own, RootCAs: b.cas}).ClientHandshake(ctx, name, conn)
}

// Clone implements credentials.TransportCredentials.
func (c clientCredentials) Clone() credentials.TransportCredentials { return c }

// ClientConfig returns a configuration for a library that accepts only a tls.Config. It accepts a
// server whose certificate is valid for the DNS name that was dialed. crypto/tls does not report a
// dialed IP address, so the certificate must then be valid for one of hosts.
func (s *Source) ClientConfig(hosts []string) *tls.Config {
	return &tls.Config{
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			if own := s.load().own; own != nil {
				return &own[0], nil
			}
			return new(tls.Certificate), nil
		},
		InsecureSkipVerify: true, // VerifyConnection verifies with the current CAs
		VerifyConnection: func(state tls.ConnectionState) error {
			b := s.load()
			names := hosts
			err := errors.New("no host to verify")
			if state.ServerName != "" {
				names = []string{state.ServerName}
			}
			for _, name := range names {
				if err != nil && name != "" { // Verify would accept any certificate for ""
					err = b.verify(state.PeerCertificates, name, x509.ExtKeyUsageServerAuth)
				}
			}
			return err
		},
	}
}

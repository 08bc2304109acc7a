package fleetnode

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"
)

// ClientTLSDir returns the directory below dir that has the certificate of client n.
func ClientTLSDir(dir string, n int) string { return filepath.Join(dir, fmt.Sprint("client-tls-", n)) }

func replicaTLSDir(dir string) string { return filepath.Join(dir, "replica-tls") }

// IssueCertificates creates a CA, a certificate for the group's replicas, and one for each client,
// below dir. As in production, each client is thus its own principal, and each handshake verifies
// a chain.
func IssueCertificates(dir, group string, clients int) error {
	ca, err := sign(&x509.Certificate{Subject: pkix.Name{CommonName: "bench"},
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign}, nil)
	if err != nil {
		return err
	}

	for n := range clients {
		template := &x509.Certificate{Subject: pkix.Name{CommonName: fmt.Sprint("client-", n)},
			ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}}
		if err := issue(ClientTLSDir(dir, n), template, ca); err != nil {
			return err
		}
	}

	return issue(replicaTLSDir(dir), &x509.Certificate{
		Subject:     pkix.Name{CommonName: group, OrganizationalUnit: []string{"understudy-replica"}},
		DNSNames:    []string{group},
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}, ca)
}

// issue creates a directory for the flag -tls of package server.
func issue(dir string, template *x509.Certificate, ca *tls.Certificate) error {
	own, err := sign(template, ca)
	if err != nil {
		return err
	}
	key, err := x509.MarshalPKCS8PrivateKey(own.PrivateKey)
	if err != nil {
		return err
	}

	write := func(name, kind string, der []byte) error {
		return os.WriteFile(filepath.Join(dir, name), pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600)
	}
	return errors.Join(os.Mkdir(dir, 0o700),
		write("ca.crt", "CERTIFICATE", ca.Leaf.Raw),
		write("tls.crt", "CERTIFICATE", own.Leaf.Raw),
		write("tls.key", "PRIVATE KEY", key))
}

// sign returns a certificate with a new key. If ca is nil, the certificate is self-signed.
func sign(template *x509.Certificate, ca *tls.Certificate) (*tls.Certificate, error) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return nil, err
	}
	if ca == nil {
		ca = &tls.Certificate{Leaf: template, PrivateKey: key}
	}

	template.NotBefore = time.Now().Add(-time.Hour)
	template.NotAfter = time.Now().AddDate(1, 0, 0)
	der, err := x509.CreateCertificate(rand.Reader, template, ca.Leaf, key.Public(), ca.PrivateKey)
	if err != nil {
		return nil, err
	}
	leaf, err := x509.ParseCertificate(der)
	return &tls.Certificate{Leaf: leaf, PrivateKey: key}, err
}

// loadClientTLS returns the configuration of a stock client with the certificates in dir.
func loadClientTLS(dir string) (*tls.Config, error) {
	own, err := tls.LoadX509KeyPair(filepath.Join(dir, "tls.crt"), filepath.Join(dir, "tls.key"))
	if err != nil {
		return nil, err
	}
	ca, err := os.ReadFile(filepath.Join(dir, "ca.crt"))
	if err != nil {
		return nil, err
	}

	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	return &tls.Config{Certificates: []tls.Certificate{own}, RootCAs: roots}, nil
}

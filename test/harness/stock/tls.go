package stock

import (
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"os"
	"path/filepath"
	"time"
)

// The directories of a group's certificates.
const (
	replicaTLS = "replica-tls"
	clientTLS  = "client-tls"
)

// writeCertificates creates a CA, and issues certificates like those of docs/operations/tls.md. The
// replicas' certificate names only the service, so a client that verifies their address fails.
func writeCertificates(dir, service string) error {
	caKey, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		return err
	}
	ca := newTemplate("ca", "none")
	ca.IsCA = true
	ca.KeyUsage = x509.KeyUsageCertSign
	caDER, err := x509.CreateCertificate(rand.Reader, ca, ca, caKey.Public(), caKey)
	if err != nil {
		return err
	}

	ofReplica := newTemplate("replica", "replica")
	ofReplica.DNSNames = []string{service}
	ofReplica.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
	ofClient := newTemplate("app", "none")
	ofClient.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}

	for name, template := range map[string]*x509.Certificate{replicaTLS: ofReplica, clientTLS: ofClient} {
		key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
		if err != nil {
			return err
		}
		certDER, certErr := x509.CreateCertificate(rand.Reader, template, ca, key.Public(), caKey)
		keyDER, keyErr := x509.MarshalPKCS8PrivateKey(key)
		if err := errors.Join(certErr, keyErr, os.Mkdir(filepath.Join(dir, name), 0o700)); err != nil {
			return err
		}

		write := func(file, kind string, der []byte) error {
			content := pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der})
			return os.WriteFile(filepath.Join(dir, name, file), content, 0o600)
		}
		err = errors.Join(write("ca.crt", "CERTIFICATE", caDER), write("tls.crt", "CERTIFICATE", certDER),
			write("tls.key", "PRIVATE KEY", keyDER))
		if err != nil {
			return err
		}
	}
	return nil
}

func newTemplate(name, role string) *x509.Certificate {
	return &x509.Certificate{
		Subject:               pkix.Name{CommonName: name, OrganizationalUnit: []string{"understudy-" + role}},
		NotBefore:             time.Now().Add(-time.Hour),
		NotAfter:              time.Now().AddDate(1, 0, 0),
		BasicConstraintsValid: true,
	}
}

// ReadTLS returns the configuration of mutual TLS for either end of a connection to a replica of
// the service. dir has the files that the flag -tls of package server expects.
func ReadTLS(dir, service string) (*tls.Config, error) {
	pair, pairErr := tls.LoadX509KeyPair(filepath.Join(dir, "tls.crt"), filepath.Join(dir, "tls.key"))
	ca, caErr := os.ReadFile(filepath.Join(dir, "ca.crt"))
	if err := errors.Join(pairErr, caErr); err != nil {
		return nil, err
	}

	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(ca)
	return &tls.Config{
		Certificates: []tls.Certificate{pair}, ServerName: service,
		RootCAs: roots, ClientCAs: roots, ClientAuth: tls.RequireAndVerifyClientCert,
	}, nil
}

package stock

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"os"
	"path/filepath"

	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
)

// The directories of a group's certificates.
const (
	replicaTLS = "replica-tls"
	clientTLS  = "client-tls"
)

// writeCertificates creates a CA, and issues certificates like those of docs/operations/tls.md. The
// replicas' certificate names only the service, so a client that verifies their address fails.
func writeCertificates(dir, service string) error {
	ofReplica := testcert.Template("replica", service)
	ofReplica.Subject.CommonName = "replica"
	ofReplica.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth}
	ofClient := testcert.Template("none")
	ofClient.Subject.CommonName = "app"
	ofClient.ExtKeyUsage = []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth}

	ca := testcert.NewRoot()
	return errors.Join(ca.Sign(ofReplica).WriteDir(filepath.Join(dir, replicaTLS)),
		ca.Sign(ofClient).WriteDir(filepath.Join(dir, clientTLS)))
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

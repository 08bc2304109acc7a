package ledger

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"path/filepath"

	"google.golang.org/grpc/credentials"

	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
)

const (
	certFile = "cert.pem"
	keyFile  = "key.pem"
)

// WriteTLS writes a self-signed certificate and key for mutual TLS to dir. Only replicas that use
// the same directory can connect to each other.
func WriteTLS(dir string) error {
	template := testcert.Template("replica", "127.0.0.1")
	template.Subject.CommonName = "journal"
	cert := testcert.SelfSigned(template)
	return errors.Join(os.WriteFile(filepath.Join(dir, certFile), cert.PEM, 0o600),
		os.WriteFile(filepath.Join(dir, keyFile), cert.KeyPEM, 0o600))
}

// ReadTLS loads the credentials written by WriteTLS. If dir is empty, it returns nil (plaintext).
func ReadTLS(dir string) (client, server credentials.TransportCredentials, err error) {
	if dir == "" {
		return nil, nil, nil
	}
	pair, err := tls.LoadX509KeyPair(filepath.Join(dir, certFile), filepath.Join(dir, keyFile))
	if err != nil {
		return nil, nil, fmt.Errorf("ledger: %w", err)
	}
	all := x509.NewCertPool()
	all.AddCert(pair.Leaf)
	return credentials.NewTLS(&tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: all}),
		credentials.NewTLS(&tls.Config{
			Certificates: []tls.Certificate{pair}, ClientCAs: all, ClientAuth: tls.RequireAndVerifyClientCert,
		}), nil
}

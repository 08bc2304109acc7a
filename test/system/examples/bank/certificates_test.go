package bank

import (
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"path/filepath"
	"testing"

	"google.golang.org/grpc/credentials"

	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
)

// An authority issues certificates like those of docs/operations/tls.md.
type authority struct{ ca *testcert.CA }

func newAuthority(t *testing.T) authority {
	return authority{testcert.NewCA(t)}
}

// issue returns a new directory for the flag -tls.
func (a authority) issue(t *testing.T, name, role string, dnsNames ...string) string {
	template := x509.Certificate{Subject: pkix.Name{CommonName: name}}
	return a.ca.IssueFrom(template, t.TempDir(), role, append(dnsNames, "127.0.0.1")...)
}

// stockCredentials returns credentials that trust a, and present the certificate in dir.
func (a authority) stockCredentials(t *testing.T, dir string) credentials.TransportCredentials {
	pair, err := tls.LoadX509KeyPair(filepath.Join(dir, "tls.crt"), filepath.Join(dir, "tls.key"))
	check(t, err)

	return credentials.NewTLS(&tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: a.ca.Pool()})
}

package bank

import (
	"crypto/ed25519"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"google.golang.org/grpc/credentials"
)

// An authority issues certificates like those of docs/operations/tls.md.
type authority struct{ root tls.Certificate }

func newAuthority(t *testing.T) authority {
	root := &x509.Certificate{Subject: pkix.Name{CommonName: "bank-ca"}, IsCA: true, BasicConstraintsValid: true}
	return authority{root: sign(t, root, nil)}
}

// issue returns a new directory for the flag -tls.
func (a authority) issue(t *testing.T, name, role string, dnsNames ...string) string {
	pair := sign(t, &x509.Certificate{
		Subject:     pkix.Name{CommonName: name, OrganizationalUnit: []string{"understudy-" + role}},
		DNSNames:    dnsNames,
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
	}, &a.root)
	key, err := x509.MarshalPKCS8PrivateKey(pair.PrivateKey)
	check(t, err)

	dir := t.TempDir()
	for file, block := range map[string]*pem.Block{
		"ca.crt":  {Type: "CERTIFICATE", Bytes: a.root.Leaf.Raw},
		"tls.crt": {Type: "CERTIFICATE", Bytes: pair.Leaf.Raw},
		"tls.key": {Type: "PRIVATE KEY", Bytes: key},
	} {
		check(t, os.WriteFile(filepath.Join(dir, file), pem.EncodeToMemory(block), 0o600))
	}
	return dir
}

// stockCredentials returns credentials that trust a, and present the certificate in dir.
func (a authority) stockCredentials(t *testing.T, dir string) credentials.TransportCredentials {
	pair, err := tls.LoadX509KeyPair(filepath.Join(dir, "tls.crt"), filepath.Join(dir, "tls.key"))
	check(t, err)

	roots := x509.NewCertPool()
	roots.AddCert(a.root.Leaf)
	return credentials.NewTLS(&tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: roots})
}

// sign creates a key and its certificate, which is self-signed if issuer is nil.
func sign(t *testing.T, template *x509.Certificate, issuer *tls.Certificate) tls.Certificate {
	public, private, err := ed25519.GenerateKey(nil)
	check(t, err)
	if issuer == nil {
		issuer = &tls.Certificate{Leaf: template, PrivateKey: private}
	}

	template.NotBefore = time.Now().Add(-time.Hour)
	template.NotAfter = time.Now().AddDate(1, 0, 0)
	der, err := x509.CreateCertificate(rand.Reader, template, issuer.Leaf, public, issuer.PrivateKey)
	check(t, err)
	leaf, err := x509.ParseCertificate(der)
	check(t, err)
	return tls.Certificate{Leaf: leaf, PrivateKey: private}
}

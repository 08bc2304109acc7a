// Package certstest issues certificates for tests.
package certstest

import (
	"cmp"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"
)

// A CA is a self-signed authority.
type CA struct {
	PEM  []byte
	t    *testing.T
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
}

// NewCA returns a CA with a new key.
func NewCA(t *testing.T) *CA {
	ca := &CA{t: t, cert: &x509.Certificate{Subject: pkix.Name{CommonName: rand.Text()}, IsCA: true,
		BasicConstraintsValid: true}}
	ca.PEM, ca.key = ca.sign(ca.cert)
	return ca
}

// Issue writes ca.crt, tls.crt and tls.key to dir, and returns dir. Each name is a DNS name or an
// IP address.
func (ca *CA) Issue(dir, role string, names ...string) string {
	return ca.IssueFrom(x509.Certificate{}, dir, role, names...)
}

// IssueFrom is like Issue, and takes the key usages and the validity period from template. By
// default a certificate allows every usage, and is valid for an hour.
func (ca *CA) IssueFrom(template x509.Certificate, dir, role string, names ...string) string {
	c := &template
	c.Subject = pkix.Name{OrganizationalUnit: []string{"understudy-" + role}}
	for _, name := range names {
		if ip := net.ParseIP(name); ip != nil {
			c.IPAddresses = append(c.IPAddresses, ip)
		} else {
			c.DNSNames = append(c.DNSNames, name)
		}
	}
	cert, key := ca.sign(c)
	der, err := x509.MarshalPKCS8PrivateKey(key)
	ca.check(err)
	for file, content := range map[string][]byte{"ca.crt": ca.PEM, "tls.crt": cert,
		"tls.key": pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der})} {
		ca.check(os.WriteFile(filepath.Join(dir, file), content, 0o600))
	}
	return dir
}

func (ca *CA) sign(c *x509.Certificate) ([]byte, *ecdsa.PrivateKey) {
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	ca.check(err)
	signer := ca.key
	if signer == nil {
		signer = key
	}
	c.NotBefore = cmp.Or(c.NotBefore, time.Now().Add(-time.Minute))
	c.NotAfter = cmp.Or(c.NotAfter, time.Now().Add(time.Hour))
	der, err := x509.CreateCertificate(rand.Reader, c, ca.cert, key.Public(), signer)
	ca.check(err)
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), key
}

func (ca *CA) check(err error) {
	if err != nil {
		ca.t.Fatal(err)
	}
}

// Package testcert issues certificates for tests and benchmarks. Its functions panic on an invalid
// template, which is a mistake in the test.
package testcert

import (
	"cmp"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"net"
	"os"
	"path/filepath"
	"time"
)

// A Cert is a certificate with its own ECDSA key.
type Cert struct {
	TLS         tls.Certificate
	PEM, KeyPEM []byte

	issuerPEM []byte
}

// Template returns the template of a certificate with a role of docs/operations/tls.md, such as
// "replica" or "none". Each name is a DNS name or an IP address.
func Template(role string, names ...string) x509.Certificate {
	c := x509.Certificate{Subject: pkix.Name{OrganizationalUnit: []string{"understudy-" + role}}}
	for _, name := range names {
		if ip := net.ParseIP(name); ip != nil {
			c.IPAddresses = append(c.IPAddresses, ip)
		} else {
			c.DNSNames = append(c.DNSNames, name)
		}
	}
	return c
}

// NewRoot returns a CA with a random name.
func NewRoot() *Cert {
	return SelfSigned(x509.Certificate{Subject: pkix.Name{CommonName: rand.Text()}})
}

// SelfSigned returns a certificate that is its own CA, and may sign others. It has the defaults of
// [Cert.Sign].
func SelfSigned(template x509.Certificate) *Cert {
	template.IsCA = true
	template.BasicConstraintsValid = true
	template.KeyUsage = x509.KeyUsageCertSign | x509.KeyUsageDigitalSignature
	return create(&template, nil)
}

// Sign returns a certificate whose issuer is c. By default it allows every usage, and is valid from
// a minute ago until a day from now.
func (c *Cert) Sign(template x509.Certificate) *Cert { return create(&template, c) }

// create signs template with the issuer's key, or with the new key if issuer is nil.
func create(template *x509.Certificate, issuer *Cert) *Cert {
	key := must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
	signer := tls.Certificate{Leaf: template, PrivateKey: key}
	if issuer != nil {
		signer = issuer.TLS
	}

	template.NotBefore = cmp.Or(template.NotBefore, time.Now().Add(-time.Minute))
	template.NotAfter = cmp.Or(template.NotAfter, time.Now().Add(24*time.Hour))
	der := must(x509.CreateCertificate(rand.Reader, template, signer.Leaf, key.Public(), signer.PrivateKey))

	c := &Cert{
		TLS:    tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: must(x509.ParseCertificate(der))},
		PEM:    pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}),
		KeyPEM: pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: must(x509.MarshalPKCS8PrivateKey(key))}),
	}
	c.issuerPEM = cmp.Or(issuer, c).PEM
	return c
}

// Pool returns a new pool that trusts only c.
func (c *Cert) Pool() *x509.CertPool {
	pool := x509.NewCertPool()
	pool.AddCert(c.TLS.Leaf)
	return pool
}

// WriteDir creates dir if necessary, and writes the files that the flag -tls of package server
// expects: tls.crt, tls.key, and the issuer's certificate as ca.crt.
func (c *Cert) WriteDir(dir string) error {
	return errors.Join(os.MkdirAll(dir, 0o700),
		os.WriteFile(filepath.Join(dir, "ca.crt"), c.issuerPEM, 0o600),
		os.WriteFile(filepath.Join(dir, "tls.crt"), c.PEM, 0o600),
		os.WriteFile(filepath.Join(dir, "tls.key"), c.KeyPEM, 0o600))
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

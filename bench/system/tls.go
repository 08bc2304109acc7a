package system

import (
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"math/big"
	"os"
	"path/filepath"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
)

// newCertificate returns a self-signed certificate. All processes derive the same one from a fixed
// key, which is acceptable only on loopback. Package testcert cannot serve, because the benchmark
// revisions may build this package with a library that lacks it.
func newCertificate(unit, dnsName string) tls.Certificate {
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1),
		Subject:      pkix.Name{CommonName: dnsName, OrganizationalUnit: []string{unit}},
		DNSNames:     []string{dnsName},
		NotBefore:    time.Unix(0, 0), NotAfter: time.Date(9999, 1, 1, 0, 0, 0, 0, time.UTC),
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	der, err := x509.CreateCertificate(nil, template, template, key.Public(), key)
	if err != nil {
		panic(err)
	}
	leaf, err := x509.ParseCertificate(der)
	if err != nil {
		panic(err)
	}
	return tls.Certificate{Certificate: [][]byte{der}, PrivateKey: key, Leaf: leaf}
}

// writeCertificates creates a directory for the flag -tls of package server.
func writeCertificates(dir string, own tls.Certificate, trusted ...tls.Certificate) error {
	encode := func(c tls.Certificate) []byte {
		return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: c.Leaf.Raw})
	}
	var roots []byte
	for _, c := range trusted {
		roots = append(roots, encode(c)...)
	}
	key, err := x509.MarshalPKCS8PrivateKey(own.PrivateKey)
	if err != nil {
		return err
	}
	key = pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: key})

	return errors.Join(os.Mkdir(dir, 0o700),
		os.WriteFile(filepath.Join(dir, "ca.crt"), roots, 0o600),
		os.WriteFile(filepath.Join(dir, "tls.crt"), encode(own), 0o600),
		os.WriteFile(filepath.Join(dir, "tls.key"), key, 0o600))
}

// tlsConfig returns the configuration for both ends of a Raft system's mutual TLS.
var tlsConfig = sync.OnceValue(func() *tls.Config {
	const name = "raft"
	cert := newCertificate("bench", name)
	roots := x509.NewCertPool()
	roots.AddCert(cert.Leaf)
	return &tls.Config{Certificates: []tls.Certificate{cert}, ServerName: name, RootCAs: roots, ClientCAs: roots,
		ClientAuth: tls.RequireAndVerifyClientCert}
})

func clientCredentials(useTLS bool) grpc.DialOption {
	if !useTLS {
		return InsecureCredentials
	}
	return grpc.WithTransportCredentials(credentials.NewTLS(tlsConfig()))
}

func serverCredentials(useTLS bool) []grpc.ServerOption {
	if !useTLS {
		return nil
	}
	return []grpc.ServerOption{grpc.Creds(credentials.NewTLS(tlsConfig()))}
}

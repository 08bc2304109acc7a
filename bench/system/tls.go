package system

import (
	"crypto/ed25519"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"math/big"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/understudy-rpc/understudy/bench/meter"
)

// withTLS returns s with TLS on all connections except those to etcd. Only Understudy and
// hashicorp/raft support it.
func withTLS(s System) System {
	newServer := s.server
	dial := s.Dial
	s.Name += "-tls"
	s.server = func(cfg serverConfig, app *adder, m *meter.Meter) (server, error) {
		cfg.tls = true
		return newServer(cfg, app, m)
	}
	s.Dial = func(cfg Target, m *meter.Meter) (*grpc.ClientConn, error) {
		cfg.tls = true
		return dial(cfg, m)
	}
	return s
}

// tlsConfig returns the configuration for both ends of mutual TLS. All processes derive the same
// self-signed certificate from a fixed key, which is acceptable only on loopback.
var tlsConfig = sync.OnceValue(func() *tls.Config {
	key := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1),
		Subject:      pkix.Name{CommonName: "bench", OrganizationalUnit: []string{"understudy-replica"}},
		IPAddresses:  []net.IP{net.IPv4(127, 0, 0, 1)},
		NotBefore:    time.Unix(0, 0), NotAfter: time.Date(9999, 1, 1, 0, 0, 0, 0, time.UTC),
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	der, err := x509.CreateCertificate(nil, template, template, key.Public(), key)
	if err != nil {
		panic(err)
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		panic(err)
	}
	roots := x509.NewCertPool()
	roots.AddCert(cert)
	return &tls.Config{Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}},
		ServerName: "127.0.0.1", RootCAs: roots, ClientCAs: roots, ClientAuth: tls.RequireAndVerifyClientCert}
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
	return []grpc.ServerOption{grpc.Creds(credentials.NewTLS(&tls.Config{Certificates: tlsConfig().Certificates}))}
}

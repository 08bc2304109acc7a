package greeterdemo

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"os"
	"path/filepath"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/understudy-rpc/understudy/replica"
)

// certDir is a directory with a certificate (tls.crt), its key (tls.key) and the trusted CA
// (ca.crt), in the layout of Kubernetes and cert-manager. An empty certDir selects plaintext. The
// certificate is reloaded for each connection, so it can be renewed without a restart. A replica's
// must have OU=understudy-replica. See docs/operations/tls.md.
type certDir string

func (d certDir) certificate() (*tls.Certificate, error) {
	c, err := tls.LoadX509KeyPair(filepath.Join(string(d), "tls.crt"), filepath.Join(string(d), "tls.key"))
	return &c, err
}

// caPool loads the CA certificates. It also checks the key pair, so that a bad one fails at
// startup.
func (d certDir) caPool() (*x509.CertPool, error) {
	if _, err := d.certificate(); err != nil {
		return nil, err
	}
	b, err := os.ReadFile(filepath.Join(string(d), "ca.crt"))
	if err != nil {
		return nil, err
	}
	pool := x509.NewCertPool()
	if !pool.AppendCertsFromPEM(b) {
		return nil, fmt.Errorf("%s/ca.crt has no certificate", d)
	}
	return pool, nil
}

// client returns a client configuration that presents the certificate on request.
func (d certDir) client() (*tls.Config, error) {
	cas, err := d.caPool()
	return &tls.Config{
		MinVersion: tls.VersionTLS13, RootCAs: cas,
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return d.certificate() },
	}, err
}

// server returns a server configuration with the given client authentication policy.
func (d certDir) server(auth tls.ClientAuthType) (*tls.Config, error) {
	cas, err := d.caPool()
	return &tls.Config{
		MinVersion: tls.VersionTLS13, ClientCAs: cas, ClientAuth: auth,
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return d.certificate() },
	}, err
}

// etcd returns the configuration for an etcd server that requires client certificates.
func (d certDir) etcd() transport.TLSInfo {
	file := func(name string) string { return filepath.Join(string(d), name) }
	return transport.TLSInfo{CertFile: file("tls.crt"), KeyFile: file("tls.key"), TrustedCAFile: file("ca.crt"),
		ClientCertAuth: true}
}

// dialCredentials returns the credentials that a client uses to connect to the replicas.
func (d certDir) dialCredentials() (credentials.TransportCredentials, error) {
	if d == "" {
		return insecure.NewCredentials(), nil
	}
	cfg, err := d.client()
	return credentials.NewTLS(cfg), err
}

// serverOptions configures a replica with TLS for clients and mutual TLS on the peer listener.
func (d certDir) serverOptions(peers net.Listener) (grpc.ServerOption, replica.Option, error) {
	if d == "" {
		return grpc.Creds(insecure.NewCredentials()), replica.WithPeerListener(peers, nil, nil), nil
	}
	clients, err := d.server(tls.NoClientCert)
	if err != nil {
		return nil, nil, err
	}
	mutual, err := d.server(tls.RequireAndVerifyClientCert)
	if err != nil {
		return nil, nil, err
	}
	dial, err := d.client()
	if err != nil {
		return nil, nil, err
	}
	return grpc.Creds(credentials.NewTLS(clients)),
		replica.WithPeerListener(peers, credentials.NewTLS(dial), credentials.NewTLS(mutual)), nil
}

// serveProbes serves the health service on a separate plaintext port, because Kubernetes gRPC
// probes do not support TLS.
func serveProbes(addr string, h *health.Server) (stop func(), err error) {
	if addr == "" {
		return func() {}, nil
	}
	lis, err := net.Listen("tcp", addr)
	if err != nil {
		return nil, err
	}
	s := grpc.NewServer()
	healthpb.RegisterHealthServer(s, h)
	go func() { _ = s.Serve(lis) }()
	return s.Stop, nil
}

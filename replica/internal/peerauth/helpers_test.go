package peerauth_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"log/slog"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

const (
	year = 365 * 24 * time.Hour

	replicaUnit, operatorUnit, observerUnit = "understudy-replica", "understudy-operator", "understudy-observer"

	methodWrite = "/peerauth.Test/Write"
)

func run(t *testing.T, f func(*testing.T)) {
	t.Parallel()
	synctest.Test(t, f)
}

type service struct{}

func (service) unary(context.Context, *emptypb.Empty) (*emptypb.Empty, error) {
	return new(emptypb.Empty), nil
}

func (service) stream(grpc.ServerStream) error { return nil }

var desc = testservice.Describe("peerauth.Test",
	testservice.Unary("Write", service.unary),
	testservice.Unary("Read", service.unary).ReadOnly(),
	testservice.Streaming[service, *emptypb.Empty, *emptypb.Empty]("Watch", false, true, service.stream).ReadOnly())

func register(s grpc.ServiceRegistrar) replica.Snapshotter {
	s.RegisterService(&desc, service{})
	return nil
}

func invoke(t *testing.T, conn *grpc.ClientConn, method string) error {
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	return conn.Invoke(ctx, method, new(emptypb.Empty), new(emptypb.Empty))
}

// An authority is a CA.
type authority struct {
	root *testcert.Cert
	pool *x509.CertPool
}

func newAuthority(lifetime time.Duration) *authority {
	root := testcert.SelfSigned(x509.Certificate{Subject: pkix.Name{CommonName: "ca"},
		NotBefore: time.Now(), NotAfter: time.Now().Add(lifetime)})
	return &authority{root: root, pool: root.Pool()}
}

// issue returns a certificate for clients and servers.
func (a *authority) issue(host string, lifetime time.Duration, units ...string) *tls.Certificate {
	return &a.root.Sign(x509.Certificate{Subject: pkix.Name{CommonName: host, OrganizationalUnit: units},
		DNSNames: []string{host}, IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)},
		NotBefore: time.Now(), NotAfter: time.Now().Add(lifetime)}).TLS
}

// renewing returns a configuration for mutual TLS that calls current for each handshake.
func (a *authority) renewing(current func() *tls.Certificate) *tls.Config {
	return &tls.Config{RootCAs: a.pool, ClientCAs: a.pool, ClientAuth: tls.RequireAndVerifyClientCert,
		GetCertificate:       func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return current(), nil },
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return current(), nil }}
}

func (a *authority) config(cert *tls.Certificate) *tls.Config {
	return a.renewing(func() *tls.Certificate { return cert })
}

func (a *authority) replicaConfig(host string) *tls.Config {
	return a.config(a.issue(host, year, replicaUnit))
}

// A group is a cluster whose peer ports use TLS.
type group struct {
	*understudytest.Cluster
	t   *testing.T
	log logBuffer
}

func newGroup(t *testing.T, n int, configOf func(host string) *tls.Config, opts ...replica.Option) *group {
	g := &group{t: t}
	g.Cluster = understudytest.New(t, 0, register, understudytest.Stateless(), understudytest.ReplicaOptions(opts...),
		understudytest.Logger(slog.New(slog.NewTextHandler(&g.log, nil))),
		understudytest.EachReplica(func(host string) []replica.Option {
			lis, err := g.Network().Listen(host)
			if err != nil {
				t.Fatal(err)
			}
			creds := credentials.NewTLS(configOf(host))
			return []replica.Option{replica.WithPeerListener(lis, creds, creds)}
		}))
	for i := range n {
		g.Start(g.AddReplica())
		g.AwaitInSync(i + 1)
	}
	return g
}

// dialPeerPort connects to the peer port of the first replica.
func (g *group) dialPeerPort(config *tls.Config) *grpc.ClientConn {
	r, _ := g.View().Replica("replica0")
	conn, err := grpc.NewClient("passthrough:///"+r.PeerAddr, grpc.WithTransportCredentials(credentials.NewTLS(config)),
		grpc.WithContextDialer(g.Network().Dialer("workstation")))
	if err != nil {
		g.t.Fatal(err)
	}
	g.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

type logBuffer struct {
	mu   sync.Mutex
	text bytes.Buffer
}

func (l *logBuffer) Write(p []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(p)
}

// lines returns the records that contain all of parts.
func (l *logBuffer) lines(parts ...string) (found []string) {
	synctest.Wait()
	l.mu.Lock()
	defer l.mu.Unlock()
next:
	for line := range strings.Lines(l.text.String()) {
		for _, part := range parts {
			if !strings.Contains(line, part) {
				continue next
			}
		}
		found = append(found, line)
	}
	return found
}

//go:build unix

package cli

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"errors"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"go.etcd.io/etcd/client/pkg/v3/transport"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
	clients "github.com/understudy-rpc/understudy/transport"
)

// place has an etcd and replicas, real ones, which know each other by one certificate.
type place struct {
	t    *testing.T
	etcd *etcdnode.Node
	own  struct{ ca, cert, key string } // PEM files
	tls  *tls.Config                    // for both ends
}

func newPlace(t *testing.T) *place {
	t.Helper()
	p := &place{t: t}
	p.certify()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	var err error
	p.etcd, err = etcdnode.Start(ctx, etcdnode.Config{TLS: transport.TLSInfo{CertFile: p.own.cert, KeyFile: p.own.key,
		TrustedCAFile: p.own.ca, ClientCertAuth: true}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = p.etcd.Stop() })
	return p
}

// certify makes a certificate that is its own CA, and is good for everything on this host.
func (p *place) certify() {
	p.t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		p.t.Fatal(err)
	}
	c := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "understudyctl's test"},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign | x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, DNSNames: []string{"test"},
	}
	cert, err := x509.CreateCertificate(rand.Reader, c, c, key.Public(), key)
	if err != nil {
		p.t.Fatal(err)
	}
	private, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		p.t.Fatal(err)
	}
	write := func(name, kind string, der []byte) string {
		file := filepath.Join(p.t.TempDir(), name)
		if err := os.WriteFile(file, pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}), 0o600); err != nil {
			p.t.Fatal(err)
		}
		return file
	}
	p.own.cert, p.own.key = write("tls.crt", "CERTIFICATE", cert), write("tls.key", "PRIVATE KEY", private)
	p.own.ca = p.own.cert
	pair, err := tls.LoadX509KeyPair(p.own.cert, p.own.key)
	if err != nil {
		p.t.Fatal(err)
	}
	roots := x509.NewCertPool()
	roots.AddCert(pair.Leaf)
	p.tls = &tls.Config{Certificates: []tls.Certificate{pair}, RootCAs: roots, ClientCAs: roots,
		ClientAuth: tls.RequireAndVerifyClientCert}
}

// service says its replica's name in one method, which is what no service should.
type service string

var echo = testservice.Describe("test.Echo",
	testservice.Unary("Echo",
		func(_ service, _ context.Context, in *emptypb.Empty) (*emptypb.Empty, error) { return in, nil }),
	testservice.Unary("Name", func(s service, _ context.Context, _ *emptypb.Empty) (*emptypb.Empty, error) {
		return nil, errors.New(string(s))
	}),
	testservice.Unary("FailOnB", func(s service, _ context.Context, in *emptypb.Empty) (*emptypb.Empty, error) {
		if s == "b" {
			return nil, errors.ErrUnsupported
		}
		return in, nil
	}),
)

// start starts a replica, and returns how to stop it.
func (p *place) start(name string, opts ...replica.Option) (stop func()) {
	p.t.Helper()
	listen := func() net.Listener {
		lis, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			p.t.Fatal(err)
		}
		return lis
	}
	creds := credentials.NewTLS(p.tls)
	r, err := replica.Join(p.t.Context(), "etcd://"+p.etcd.Addr+"/test", replica.Stateless(), append(opts,
		replica.Name(name), replica.Etcd(p.tls, "", ""), replica.Peers(listen(), creds, creds))...)
	if err != nil {
		p.t.Fatal(err)
	}
	s := grpc.NewServer(append(interceptor.ServerOptions(r), grpc.Creds(creds))...)
	r.Registrar(s).RegisterService(&echo, service(name))
	ended := make(chan error, 1)
	go func() { ended <- r.Serve(context.WithoutCancel(p.t.Context()), s, listen()) }()
	stopped := false
	stop = func() {
		if stopped {
			return
		}
		stopped = true
		gone, cancel := context.WithCancel(context.Background())
		cancel()
		_ = r.Stop(gone) // at once
		if err := <-ended; err != nil {
			p.t.Errorf("%s: %v", name, err)
		}
	}
	p.t.Cleanup(stop)
	return stop
}

// call makes calls of the group.
func (p *place) call(n int) { p.callThe("Echo", n) }

func (p *place) callThe(method string, n int) {
	p.t.Helper()
	conn, err := grpc.NewClient("replicated://"+p.etcd.Addr+"/test",
		append(interceptor.DialOptions(clients.WithEtcd(p.tls, "", "")),
			grpc.WithTransportCredentials(credentials.NewTLS(p.tls)))...)
	if err != nil {
		p.t.Fatal(err)
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(p.t.Context(), 30*time.Second)
	defer cancel()
	for range n {
		err := conn.Invoke(ctx, "/test.Echo/"+method, new(emptypb.Empty), new(emptypb.Empty))
		if err != nil && status.Code(err) != codes.Unknown {
			p.t.Fatal(err)
		}
	}
}

package greeterdemo

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"log/slog"
	"maps"
	"math/big"
	"net"
	"os"
	"path/filepath"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/examples/greeter/helloworld"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/demo"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
	"github.com/understudy-rpc/understudy/transport"
)

// testCA issues certificates.
type testCA struct {
	t    *testing.T
	cert *x509.Certificate
	key  *ecdsa.PrivateKey
	pem  []byte
}

func newTestCA(t *testing.T) *testCA {
	a := &testCA{t: t}
	a.cert, a.key, a.pem = a.issue(&x509.Certificate{IsCA: true, BasicConstraintsValid: true,
		KeyUsage: x509.KeyUsageCertSign})
	return a
}

func (a *testCA) issue(c *x509.Certificate) (*x509.Certificate, *ecdsa.PrivateKey, []byte) {
	a.t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		a.t.Fatal(err)
	}
	c.SerialNumber = big.NewInt(time.Now().UnixNano())
	c.Subject = pkix.Name{CommonName: "understudy test", OrganizationalUnit: []string{"understudy-replica"}}
	c.NotBefore, c.NotAfter = time.Now().Add(-time.Hour), time.Now().Add(time.Hour)
	parent := a.cert
	signer := a.key
	if parent == nil {
		parent = c
		signer = key
	}
	der, err := x509.CreateCertificate(rand.Reader, c, parent, key.Public(), signer)
	if err != nil {
		a.t.Fatal(err)
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		a.t.Fatal(err)
	}
	return cert, key, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
}

// newCertDir creates a directory with a certificate for the given DNS names and IP addresses.
func (a *testCA) newCertDir(names ...string) certDir {
	a.t.Helper()
	c := &x509.Certificate{
		KeyUsage:    x509.KeyUsageDigitalSignature,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth, x509.ExtKeyUsageClientAuth},
	}
	for _, n := range names {
		if ip := net.ParseIP(n); ip != nil {
			c.IPAddresses = append(c.IPAddresses, ip)
		} else {
			c.DNSNames = append(c.DNSNames, n)
		}
	}
	_, key, cert := a.issue(c)
	der, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		a.t.Fatal(err)
	}
	dir := a.t.TempDir()
	for name, b := range map[string][]byte{
		"ca.crt": a.pem, "tls.crt": cert, "tls.key": pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: der}),
	} {
		if err := os.WriteFile(filepath.Join(dir, name), b, 0o600); err != nil {
			a.t.Fatal(err)
		}
	}
	return certDir(dir)
}

// Three replicas with TLS are restarted one at a time, each after the previous one's health probe
// reports SERVING. Clients verify the group name in the certificate. No call may fail or be lost.
func TestRollingRestartFailsNoCall(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	ca := newTestCA(t)
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{TLS: ca.newCertDir("127.0.0.1").etcd()})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = etcd.Stop() }()

	type running struct {
		cfg  replicaConfig
		s    *replicaServer
		stop context.CancelFunc
		done chan error
	}
	start := func(cfg replicaConfig) *running {
		ctx, stop := context.WithCancel(ctx)
		r := &running{cfg, newReplicaServer(testService), stop, make(chan error, 1)}
		go func() { r.done <- r.s.serve(ctx, cfg, slog.New(slog.DiscardHandler), func(replica.Failover) {}) }()
		awaitServing(ctx, t, cfg.health)
		return r
	}
	end := func(r *running) {
		r.stop()
		if err := <-r.done; err != nil {
			t.Errorf("%s: %v", r.cfg.Name, err)
		}
	}
	var group []*running
	for _, name := range []string{"a", "b", "c"} {
		var addrs [3]string
		for i := range addrs {
			if addrs[i], err = process.FreeAddr(); err != nil {
				t.Fatal(err)
			}
		}
		group = append(group, start(replicaConfig{
			ReplicaConfig: demo.ReplicaConfig{Name: name, Peers: addrs[1], Level: understudy.Stable,
				ProcessConfig: demo.ProcessConfig{Group: "greeter", Etcd: etcd.Addr}},
			tls: ca.newCertDir("greeter", "127.0.0.1"), etcdTLS: ca.newCertDir(),
			listen: addrs[0], health: addrs[2],
		}))
	}
	defer func() {
		for _, r := range group {
			end(r)
		}
	}()

	client := func(i certDir) *grpc.ClientConn {
		creds, err := i.dialCredentials()
		if err != nil {
			t.Fatal(err)
		}
		toEtcd, err := ca.newCertDir().client()
		if err != nil {
			t.Fatal(err)
		}
		conn, err := grpc.NewClient("replicated://"+etcd.Addr+"/greeter",
			append(interceptor.DialOptions(transport.WithEtcd(toEtcd, "", "")),
				grpc.WithTransportCredentials(creds))...)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = conn.Close() })
		return conn
	}
	greet := func(conn *grpc.ClientConn, limit time.Duration) error {
		ctx, cancel := context.WithTimeout(ctx, limit)
		defer cancel()
		_, err := helloworld.NewGreeterClient(conn).SayHello(ctx, &helloworld.HelloRequest{Name: "Ada"})
		return err
	}
	conn := client(ca.newCertDir())
	if err := greet(conn, 10*time.Second); err != nil {
		t.Fatal(err)
	}
	if err := greet(client(newTestCA(t).newCertDir()), time.Second); err == nil {
		t.Error("call succeeded although the client trusts a different CA")
	}

	stop := make(chan struct{})
	count := make(chan uint64)
	go func() {
		n := uint64(1)
		defer func() { count <- n }()
		for {
			select {
			case <-stop:
				return
			case <-time.After(time.Millisecond):
			}
			if err := greet(conn, 10*time.Second); err != nil {
				t.Error(err)
				return
			}
			n++
		}
	}()
	for i := range group {
		end(group[i])
		group[i] = start(group[i].cfg)
	}
	close(stop)
	want := <-count
	for _, r := range group {
		for r.s.Status().Executed < group[0].s.Status().Executed && ctx.Err() == nil {
			time.Sleep(time.Millisecond)
		}
		if got := testService.readCounts(r.s.ReadContext()); !maps.Equal(got, map[string]uint64{"Ada": want}) {
			t.Errorf("%s: counts = %v, want %d for Ada", r.cfg.Name, got, want)
		}
	}
}

// awaitServing waits until the health service at addr reports SERVING.
func awaitServing(ctx context.Context, t *testing.T, addr string) {
	t.Helper()
	conn, err := grpc.NewClient(addr, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	for {
		stream, err := healthpb.NewHealthClient(conn).Watch(ctx, &healthpb.HealthCheckRequest{},
			grpc.WaitForReady(true))
		if err != nil {
			t.Fatal(err)
		}
		for {
			update, err := stream.Recv()
			if status.Code(err) == codes.Unavailable {
				break
			}
			if err != nil {
				t.Fatal(err)
			}
			if update.GetStatus() == healthpb.HealthCheckResponse_SERVING {
				return
			}
		}
	}
}

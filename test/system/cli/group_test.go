//go:build unix

package cli

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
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
	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
	clients "github.com/understudy-rpc/understudy/transport"
)

// testEnv runs a real etcd and real replicas, which all use one certificate.
type testEnv struct {
	t      *testing.T
	etcd   *etcdnode.Node
	cert   *testcert.Cert
	tlsDir string      // has ca.crt, tls.crt and tls.key
	tls    *tls.Config // for clients and servers

	peerAddr string   // of the replica that started last
	state    *counter // of the replica that started last, if stateful is set
	stateful bool
	hasTasks bool // the replicas serve hooksDesc; excludes stateful
	last     *replica.Replica
	query    string // appended to the targets
}

func newTestEnv(t *testing.T) *testEnv {
	t.Helper()
	env := &testEnv{t: t}
	env.generateCert()
	env.startEtcd()
	return env
}

// startEtcd starts an empty etcd and makes it the current one.
func (env *testEnv) startEtcd() {
	t := env.t
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{TLS: transport.TLSInfo{ClientCertAuth: true,
		CertFile: filepath.Join(env.tlsDir, "tls.crt"), KeyFile: filepath.Join(env.tlsDir, "tls.key"),
		TrustedCAFile: filepath.Join(env.tlsDir, "ca.crt")}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = etcd.Stop() })
	env.etcd = etcd
}

const commonName = "understudyctl's test"

// generateCert creates a self-signed client and server certificate for 127.0.0.1.
func (env *testEnv) generateCert() {
	env.t.Helper()
	template := testcert.Template("replica", "127.0.0.1", "test", "ledger")
	template.Subject.CommonName = commonName
	env.cert = testcert.SelfSigned(template)
	env.tlsDir = env.writeTLSDir(env.cert)

	roots := env.cert.Pool()
	env.tls = &tls.Config{Certificates: []tls.Certificate{env.cert.TLS}, RootCAs: roots, ClientCAs: roots,
		ClientAuth: tls.RequireAndVerifyClientCert}
}

// writeTLSDir returns a new directory for the flag --tls.
func (env *testEnv) writeTLSDir(cert *testcert.Cert) string {
	dir := env.t.TempDir()
	if err := cert.WriteDir(dir); err != nil {
		env.t.Fatal(err)
	}
	return dir
}

// service is deliberately nondeterministic: Name and FailOnB depend on the replica's name.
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

// start starts a replica and returns a function that stops it.
func (env *testEnv) start(name string, opts ...replica.Option) (stop func()) {
	env.t.Helper()
	listen := func() net.Listener {
		lis, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			env.t.Fatal(err)
		}
		return lis
	}
	creds := credentials.NewTLS(env.tls)
	peers := listen()
	env.peerAddr = peers.Addr().String()
	kind := replica.Stateless()
	if env.stateful {
		env.state = new(counter)
		kind = replica.State(env.state)
	}
	if env.hasTasks {
		kind = replica.Tables(notify.Handle(failNotification, nil))
	}
	r, err := replica.New(env.t.Context(), "etcd://"+env.etcd.Addr+"/test"+env.query, kind,
		append(opts, replica.WithName(name), replica.WithEtcd(env.tls, "", ""), replica.WithDeterministic(),
			replica.WithPeerListener(peers, creds, creds))...)
	if err != nil {
		env.t.Fatal(err)
	}
	env.last = r
	s := grpc.NewServer(append(interceptor.ServerOptions(r), grpc.Creds(creds))...)
	r.Registrar(s).RegisterService(&echo, service(name))
	if env.stateful {
		r.Registrar(s).RegisterService(&counterDesc, env.state)
		replica.RegisterTimers(r.Registrar(s), addLater.Handle(env.state.fire))
	}
	if env.hasTasks {
		r.Registrar(s).RegisterService(&hooksDesc, new(hooks))
	}
	ended := make(chan error, 1)
	go func() { ended <- r.Serve(context.WithoutCancel(env.t.Context()), s, listen()) }()
	stopped := false
	stop = func() {
		if stopped {
			return
		}
		stopped = true
		gone, cancel := context.WithCancel(context.Background())
		cancel()
		_ = r.Stop(gone) // the canceled context skips the handover
		if err := <-ended; err != nil {
			env.t.Errorf("%s: %v", name, err)
		}
	}
	env.t.Cleanup(stop)
	return stop
}

// call makes n Echo calls to the group.
func (env *testEnv) call(n int) { env.callMethod("Echo", n) }

func (env *testEnv) callMethod(method string, n int) { env.invoke("/test.Echo/"+method, n) }

func (env *testEnv) invoke(method string, n int) {
	env.t.Helper()
	conn, err := grpc.NewClient("replicated://"+env.etcd.Addr+"/test"+env.query,
		append(interceptor.DialOptions(clients.WithEtcd(env.tls, "", "")),
			grpc.WithTransportCredentials(credentials.NewTLS(env.tls)))...)
	if err != nil {
		env.t.Fatal(err)
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(env.t.Context(), 30*time.Second)
	defer cancel()
	for range n {
		err := conn.Invoke(ctx, method, new(emptypb.Empty), new(emptypb.Empty))
		if err != nil && status.Code(err) != codes.Unknown {
			env.t.Fatal(err)
		}
	}
}

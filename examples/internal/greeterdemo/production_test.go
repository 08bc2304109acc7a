package greeterdemo

import (
	"context"
	"log/slog"
	"maps"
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
	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/demo"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
	"github.com/understudy-rpc/understudy/transport"
)

// newCertDir creates a directory with a certificate for the given DNS names and IP addresses.
func newCertDir(t *testing.T, ca *testcert.CA, names ...string) certDir {
	return certDir(ca.Issue(t.TempDir(), "replica", names...))
}

// Three replicas with TLS are restarted one at a time, each after the previous one's health probe
// reports SERVING. Clients verify the group name in the certificate. No call may fail or be lost.
func TestRollingRestartFailsNoCall(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	ca := testcert.NewCA(t)
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{TLS: newCertDir(t, ca, "127.0.0.1").etcd()})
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
			tls: newCertDir(t, ca, "greeter", "127.0.0.1"), etcdTLS: newCertDir(t, ca),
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
		toEtcd, err := newCertDir(t, ca).client()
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
	conn := client(newCertDir(t, ca))
	if err := greet(conn, 10*time.Second); err != nil {
		t.Fatal(err)
	}
	if err := greet(client(newCertDir(t, testcert.NewCA(t))), time.Second); err == nil {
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

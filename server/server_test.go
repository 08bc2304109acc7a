package server_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	reflectionpb "google.golang.org/grpc/reflection/grpc_reflection_v1"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/server/client"
	"github.com/understudy-rpc/understudy/server/internal/certs"
)

const runMain = "SERVER_TEST_RUN_MAIN" // makes the test binary run server.Main

func TestMain(m *testing.M) {
	if os.Getenv(runMain) != "" {
		flag.CommandLine = flag.NewFlagSet("counter", flag.ExitOnError)
		flag.CommandLine.Usage = func() { flag.Usage() }
		ExampleMain()
		return
	}
	if os.Getenv(runOwnMain) != "" {
		flag.CommandLine = flag.NewFlagSet("counter", flag.ExitOnError)
		ExampleParseFlags()
		return
	}
	if os.Getenv(runOpeningFiles) != "" {
		mainOpeningFiles()
		return
	}
	m.Run()
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func poll(t *testing.T, condition func() error) {
	t.Helper()
	check(t, process.Poll(t.Context(), time.Minute, condition))
}

func freeAddr(t *testing.T) string {
	addr, err := process.FreeAddr()
	check(t, err)
	return addr
}

// get returns an error unless a path of a monitoring port has the given status and contains want.
func get(addr, path string, code int, want string) error {
	resp, err := http.Get("http://" + addr + path)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if resp.StatusCode != code || !strings.Contains(string(body), want) {
		return fmt.Errorf("GET %s = %d, %w; want %d and %q in:\n%s", path, resp.StatusCode, err, code, want, body)
	}
	return nil
}

var deterministic = server.WithReplicaOptions(replica.WithDeterministic())

// runCounter calls Run with the counter's table. Its handlers are deterministic, unless opts make
// them ordinary.
func runCounter(
	ctx context.Context, c server.Config, register func(grpc.ServiceRegistrar), opts ...server.Option,
) error {
	return server.Run(ctx, c, replica.Tables(totals), register, append([]server.Option{deterministic}, opts...)...)
}

// A deployment runs replicas with a production configuration in this process.
type deployment struct {
	t        *testing.T
	ca       *testcert.CA
	store    *memory.Store
	register func(grpc.ServiceRegistrar)
}

func newDeployment(t *testing.T) *deployment {
	return &deployment{t, testcert.NewCA(t), memory.NewStore(), register}
}

func (d *deployment) config(name string) server.Config {
	return server.Config{Config: client.Config{Store: d.store, TLS: d.ca.Issue(d.t.TempDir(), "replica", "counter")},
		Service: "counter", Name: name, Journal: filepath.Join(d.t.TempDir(), "journal"), Advertise: "127.0.0.1",
		Listen: freeAddr(d.t), Peers: freeAddr(d.t), Monitoring: freeAddr(d.t)}
}

func (d *deployment) create(group string) {
	check(d.t, d.store.Open(group, election.Config{}).AllowCreate(d.t.Context()))
}

func (d *deployment) start(c server.Config, opts ...server.Option) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	stopped := make(chan error)
	go func() { stopped <- runCounter(ctx, c, d.register, opts...) }()
	stop = sync.OnceFunc(func() {
		cancel()
		if err := <-stopped; err != nil {
			d.t.Errorf("Run of %s = %v", c.Name, err)
		}
	})
	d.t.Cleanup(stop)
	return stop
}

func (d *deployment) awaitReady(configs ...server.Config) {
	for _, c := range configs {
		poll(d.t, func() error { return get(c.Monitoring, "/readyz", http.StatusOK, "") })
	}
}

// dialStock connects to one port without the library, with the certificates in dir.
func (d *deployment) dialStock(addr, dir string) *grpc.ClientConn {
	source, err := certs.Open(dir, "")
	check(d.t, err)
	conn, err := grpc.NewClient(addr, grpc.WithTransportCredentials(source.ClientCredentials("counter")))
	check(d.t, err)
	d.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

func wantTotal(t *testing.T, conn *grpc.ClientConn, want int64) {
	t.Helper()
	if got, err := add(t.Context(), conn, 1); got != want || err != nil {
		t.Fatalf("add = %d, %v; want %d", got, err, want)
	}
}

func TestOneConfigurationServesFromCreationToRestart(t *testing.T) {
	t.Parallel()
	d := newDeployment(t)
	a := d.config("a")
	b := d.config("b")
	var intercepted atomic.Int64
	var waiting atomic.Pointer[replica.Replica]
	tookOver := make(chan string, 8)
	opts := []server.Option{
		server.WithServerOptions(grpc.ChainUnaryInterceptor(
			func(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
				intercepted.Add(1)
				return next(ctx, req)
			})),
		server.WithReplicaOptions(replica.WithoutContextValues()),
		server.WithReplicaOptions(replica.WithFailoverHook(func(f replica.Failover) { tookOver <- f.To })),
		server.WithStartHook(func(r *replica.Replica, _ *grpc.Server) { waiting.Store(r) }),
	}
	stopA := d.start(a, opts...)
	poll(t, func() error {
		if r := waiting.Load(); r == nil || !strings.Contains(r.Status().NotReadyReason, "understudyctl create") {
			return errors.New("a does not wait for the group's creation")
		}
		return get(a.Monitoring, "/readyz", http.StatusServiceUnavailable, `"role":"joining"`)
	})
	d.create("counter")
	d.awaitReady(a)
	stopB := d.start(b, opts...)
	d.awaitReady(b)

	app := client.Config{Store: d.store, TLS: d.ca.Issue(t.TempDir(), "none", "app")}
	conn, err := app.Dial("counter")
	check(t, err)
	defer conn.Close()
	wantTotal(t, conn, 1)
	stock := d.dialStock(b.Listen, app.TLS)
	wantTotal(t, stock, 2)
	if intercepted.Load() < 2 {
		t.Errorf("the interceptor saw %d calls, want 2", intercepted.Load())
	}
	health, err := healthpb.NewHealthClient(stock).Check(t.Context(), new(healthpb.HealthCheckRequest))
	if health.GetStatus() != healthpb.HealthCheckResponse_SERVING {
		t.Errorf("health = %v, %v", health, err)
	}
	stream, err := reflectionpb.NewServerReflectionClient(stock).ServerReflectionInfo(t.Context())
	check(t, err)
	check(t, stream.Send(&reflectionpb.ServerReflectionRequest{
		MessageRequest: new(reflectionpb.ServerReflectionRequest_ListServices)}))
	if resp, err := stream.Recv(); !strings.Contains(resp.String(), "test.Counter") {
		t.Errorf("reflection = %v, %v", resp, err)
	}
	check(t, stream.CloseSend())

	stopA()
	wantTotal(t, conn, 3)
	for <-tookOver != "b" { // the user's hook runs beside the one for the metrics
	}
	for _, metric := range []string{"understudy_failover_duration", "understudy_replica_in_sync", "go_goroutines"} {
		poll(t, func() error { return get(b.Monitoring, "/metrics", http.StatusOK, metric) })
	}

	stopB()
	d.start(b)
	d.awaitReady(b)
	wantTotal(t, d.dialStock(b.Listen, app.TLS), 4)
}

func TestPortsRequireTheRightCertificate(t *testing.T) {
	t.Parallel()
	d := newDeployment(t)
	clients := testcert.NewCA(t)
	closed := d.config("a")
	open := d.config("b")
	closed.Shard, open.Shard, open.AnonymousClients = "s1", "s1", true
	closed.ClientCA = filepath.Join(clients.Issue(t.TempDir(), "none", "app"), "ca.crt")
	d.create("counter.s1")
	d.start(closed)
	d.start(open)
	d.awaitReady(closed, open)

	// trusting makes the certificates in dir trust the replicas.
	trusting := func(dir string) string {
		check(t, os.WriteFile(filepath.Join(dir, "ca.crt"), d.ca.PEM, 0o600))
		return dir
	}
	checkHealth := func(conn *grpc.ClientConn) error {
		_, err := healthpb.NewHealthClient(conn).Check(t.Context(), new(healthpb.HealthCheckRequest))
		return err
	}
	readStatus := func(conn *grpc.ClientConn) error {
		_, err := pb.NewAdminClient(conn).Status(t.Context(), &pb.StatusRequest{Group: "counter.s1"})
		return err
	}
	anonymous := trusting(t.TempDir())
	app := trusting(clients.Issue(t.TempDir(), "operator", "app"))
	for _, c := range []struct {
		who, addr, dir string
		call           func(*grpc.ClientConn) error
		want           codes.Code
	}{
		{"a client", closed.Listen, app, checkHealth, codes.OK},
		{"an anonymous client", closed.Listen, anonymous, checkHealth, codes.Unavailable},
		{"an allowed anonymous client", open.Listen, anonymous, checkHealth, codes.OK},
		{"an anonymous peer", open.Peers, anonymous, readStatus, codes.Unavailable},
		{"an operator from the clients' CA", closed.Peers, app, readStatus, codes.Unavailable},
		{"an operator", closed.Peers, d.ca.Issue(t.TempDir(), "operator", "ada"), readStatus, codes.OK},
		{"another service's replica", closed.Peers, d.ca.Issue(t.TempDir(), "replica", "bank"), readStatus,
			codes.PermissionDenied},
	} {
		if err := c.call(d.dialStock(c.addr, c.dir)); status.Code(err) != c.want {
			t.Errorf("%s: %v, want %v", c.who, err, c.want)
		}
	}
}

// By default both ports trust one CA, so the client port can verify an observer's certificate.
func TestObserverCertificateCannotCallTheService(t *testing.T) {
	t.Parallel()
	d := newDeployment(t)
	closed := d.config("a")
	open := d.config("b")
	open.AnonymousClients = true
	d.create("counter")
	d.start(closed)
	d.start(open)
	d.awaitReady(closed, open)

	observer := d.ca.Issue(t.TempDir(), "observer", "dashboard")
	for _, c := range []server.Config{closed, open} {
		if total, err := add(t.Context(), d.dialStock(c.Listen, observer), 1); status.Code(err) != codes.Unavailable {
			t.Errorf("an observer's write at %s = %d, %v; want a failed handshake", c.Name, total, err)
		}
		_, err := pb.NewAdminClient(d.dialStock(c.Peers, observer)).Status(t.Context(),
			&pb.StatusRequest{Group: "counter"})
		check(t, err)
	}
	wantTotal(t, d.dialStock(closed.Listen, d.ca.Issue(t.TempDir(), "none", "app")), 1)
	wantTotal(t, d.dialStock(closed.Listen, d.ca.Issue(t.TempDir(), "replica", "bank")), 2) // a nested call
}

func TestUnsafeConfigurationsAreRefused(t *testing.T) {
	ca := testcert.NewCA(t)
	valid := ca.Issue(t.TempDir(), "replica", "counter")
	foreign := ca.Issue(t.TempDir(), "replica", "counter")
	check(t, os.WriteFile(filepath.Join(foreign, "ca.crt"), testcert.NewCA(t).PEM, 0o600))
	journal := filepath.Join(t.TempDir(), "journal")
	production := fmt.Sprintf("-etcd e:2379 -etcd-tls %s -tls %[1]s -journal %s -advertise a ", valid, journal)
	for args, remedy := range map[string]string{
		production + "-etcd=":                           "set -etcd or -kubernetes",
		production + "-kubernetes ns":                   "set only one of",
		production + "-etcd= -kubernetes ns":            "no effect without -etcd",
		production + "-etcd= -etcd-tls= -kubernetes ns": "WithKubernetes(kubernetes.Connect)",
		production + "-etcd-tls=":                       "set -etcd-tls",
		production + "-etcd-insecure":                   "contradicts -etcd-tls",
		production + "-etcd-user u":                     "set both or neither",
		production + "-tls=":                            "set -tls",
		production + "-insecure":                        "contradicts -tls",
		production + "-tls= -insecure -client-ca f":     "no effect without -tls",
		production + "-client-ca missing":               "-client-ca: open missing",
		production + "-service bank":                    "the DNS name bank",
		production + "-tls " + foreign:                  "a tls.crt from that CA",
		production + "-journal=":                        "set -journal",
		production + "-in-memory":                       "contradicts -journal",
		production + "-advertise=":                      "set -advertise",
		production + "-advertise 0.0.0.0:1":             "set -advertise",
		production + "-advertise= -listen 127.0.0.1:1":  "other hosts cannot reach",
		production + "-drain-delay 24s":                 "no time for a handover",

		production + "-journal= -in-memory -quorum-commit": "needs a journal with disk.Sync",

		"-dev -etcd e:2379":              "remove -dev",
		"-dev -kubernetes ns":            "remove -dev",
		"-dev -journal " + journal:       "contradicts -journal",
		"-dev -listen :7000":             "use 127.0.0.1",
		"-dev -peers :7000":              "-peers is reachable",
		"-dev -monitoring :7000":         "-monitoring is reachable",
		"-dev -advertise example.com":    "-advertise is reachable",
		"-dev -archive " + journal:       "contradicts -archive",
		"-dev -tls " + valid:             "-tls suggests a deployment",
		"-dev -etcd-prefix /p/":          "no effect without -etcd",
		"-dev -shard s1":                 "-shard needs a store",
		production + "-seeds a:1":        "-seeds replaces the store",
		production + "-etcd= -seeds a:1": "no store is configured",
		"-dev -service a/b":              "service name",
	} {
		c := server.Config{Service: "counter"}
		check(t, c.Parse(new(flag.FlagSet), strings.Fields(args)))
		err := runCounter(t.Context(), c, register)
		text := fmt.Sprint(err)
		if !strings.Contains(text, "invalid configuration") || !strings.Contains(text, remedy) {
			t.Errorf("%s: Run = %v, want a refusal with %q", args, err, remedy)
		}
	}
	if _, err := os.Stat(journal); err == nil {
		t.Error("a refused configuration has created its journal")
	}
	if _, err := client.Dial("counter"); !strings.Contains(fmt.Sprint(err), "UNDERSTUDY_ETCD") {
		t.Errorf("Dial without a configuration = %v, want the remedy", err)
	}
}

func TestFlagsOverrideTheEnvironment(t *testing.T) {
	t.Setenv("UNDERSTUDY_NAME", "from-env")
	t.Setenv("UNDERSTUDY_ETCD_TLS", "from-env")
	c := server.Config{Service: "default", Name: "default"}
	check(t, c.Parse(new(flag.FlagSet), []string{"--name", "from-flag"}))
	if c.Service != "default" || c.EtcdTLS != "from-env" || c.Name != "from-flag" {
		t.Errorf("Parse set %+v", c)
	}
	t.Setenv("UNDERSTUDY_IN_MEMORY", "perhaps")
	if err := c.Parse(new(flag.FlagSet), nil); !strings.Contains(fmt.Sprint(err), "UNDERSTUDY_IN_MEMORY") {
		t.Errorf("Parse = %v, want an error that names the variable", err)
	}
}

func TestMainRunsAProcess(t *testing.T) {
	t.Parallel()
	command := func(args ...string) (*exec.Cmd, *strings.Builder) {
		cmd := exec.CommandContext(t.Context(), os.Args[0], args...)
		out := new(strings.Builder)
		cmd.Env = append(os.Environ(), runMain+"=1", "UNDERSTUDY_LOG_LEVEL=debug", "GOMEMLIMIT=1GiB")
		cmd.Stderr = out
		return cmd, out
	}
	taken, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer taken.Close()

	const listen = "-etcd 127.0.0.1:1 -insecure -in-memory -listen "
	for _, c := range []struct {
		args, want string
		code       int
	}{
		{"--help", "understudyctl create counter", 0},
		{"", "set -journal", 2},
		{"serve", "unexpected argument", 2},
		{listen + "127.0.0.1:x", "not host:port", 2},
		{listen + taken.Addr().String(), `"level":"ERROR","msg":"replica failed"`, 1},
	} {
		cmd, out := command(strings.Fields(c.args)...)
		_ = cmd.Run()
		if cmd.ProcessState.ExitCode() != c.code || !strings.Contains(out.String(), c.want) {
			t.Errorf("%q: %v, want code %d and %q in:\n%s", c.args, cmd.ProcessState, c.code, c.want, out)
		}
	}

	monitoring := freeAddr(t)
	cmd, out := command("-dev", "-etcd", "127.0.0.1:1", "-monitoring", monitoring)
	check(t, cmd.Start())
	poll(t, func() error {
		return get(monitoring, "/readyz", http.StatusServiceUnavailable, fmt.Sprint(`"pid":`, cmd.Process.Pid))
	})
	check(t, cmd.Process.Signal(os.Interrupt))
	if err := cmd.Wait(); err != nil || !strings.Contains(out.String(), "bytes=1073741824") {
		t.Errorf("after an interrupt: %v, want a graceful stop and the memory limit in:\n%s", err, out)
	}
}

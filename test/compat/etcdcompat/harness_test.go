//go:build unix

package etcdcompat

import (
	"context"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"os/exec"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
	"github.com/understudy-rpc/understudy/transport"
)

var program = flag.String("etcd", "", "path of the etcd program to test against")

// An env owns the processes and connections of one test, and collects the library's warnings.
type env struct {
	*testing.T
	ctx context.Context

	mu  sync.Mutex
	log strings.Builder
}

func newEnv(t *testing.T) *env {
	if *program == "" {
		t.Skip("needs an etcd program: run make suite NAME=etcd")
	}
	ctx, cancel := context.WithTimeout(t.Context(), 90*time.Second)
	e := &env{T: t, ctx: ctx}
	t.Cleanup(func() {
		cancel()
		if t.Failed() {
			t.Log(e.logged())
		}
	})
	return e
}

func (e *env) Write(p []byte) (int, error) {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.log.Write(p)
}

func (e *env) logged() string {
	e.mu.Lock()
	defer e.mu.Unlock()
	return e.log.String()
}

func (e *env) logger(process string) *slog.Logger {
	return slog.New(slog.NewTextHandler(e, &slog.HandlerOptions{Level: slog.LevelWarn})).With("process", process)
}

func (e *env) check(err error) {
	e.Helper()
	if err != nil {
		e.Fatal(err)
	}
}

func (e *env) must(_ any, err error) {
	e.Helper()
	e.check(err)
}

func (e *env) await(what string, done func() bool) {
	e.Helper()
	for ; !done(); time.Sleep(50 * time.Millisecond) {
		if e.ctx.Err() != nil {
			e.Fatalf("timed out waiting for %s", what)
		}
	}
}

func (e *env) freeAddr() string {
	addr, err := process.FreeAddr()
	e.check(err)
	return addr
}

// A server is an etcd process.
type server struct {
	addr, peerURL, dir string
	args               []string
	cmd                *exec.Cmd
}

func (e *env) start(s *server) {
	s.cmd = exec.Command(*program, s.args...)
	s.cmd.Dir = s.dir
	e.check(s.cmd.Start())
	e.Cleanup(s.kill)
}

func (s *server) kill() {
	_ = s.cmd.Process.Kill()
	_ = s.cmd.Wait()
}

// configure returns n new servers that form a cluster with the existing ones.
func (e *env) configure(n int, existing ...*server) []*server {
	all := existing
	for range n {
		all = append(all, &server{addr: e.freeAddr(), peerURL: "http://" + e.freeAddr(), dir: e.TempDir()})
	}
	var cluster []string
	for i, s := range all {
		cluster = append(cluster, fmt.Sprintf("m%d=%s", i, s.peerURL))
	}
	for i, s := range all {
		s.args = []string{"--name", fmt.Sprint("m", i), "--initial-cluster", strings.Join(cluster, ","),
			"--listen-client-urls", "http://" + s.addr, "--advertise-client-urls", "http://" + s.addr,
			"--snapshot-count", "1", // otherwise a restart replays the logins, and old tokens stay valid
			"--listen-peer-urls", s.peerURL, "--initial-advertise-peer-urls", s.peerURL}
	}
	return all[len(existing):]
}

func (e *env) startCluster(n int) []*server {
	members := e.configure(n)
	for _, s := range members {
		e.start(s)
	}
	for _, s := range members {
		e.awaitLeader(s)
	}
	return members
}

func (e *env) awaitLeader(s *server) {
	e.await("a leader", func() bool { return s.metric("etcd_server_has_leader") == 1 })
}

// metric returns the value of the series that matches pattern, or 0 if it is unavailable.
func (s *server) metric(pattern string) int {
	resp, err := http.Get("http://" + s.addr + "/metrics")
	if err != nil {
		return 0
	}
	defer resp.Body.Close()
	body, _ := io.ReadAll(resp.Body)
	match := regexp.MustCompile(`(?m)^` + pattern + ` (\d+)$`).FindSubmatch(body)
	if match == nil {
		return 0
	}
	n, _ := strconv.Atoi(string(match[1]))
	return n
}

func (s *server) logins() int {
	return s.metric(`grpc_server_started_total\{grpc_method="Authenticate".*\}`)
}

func (e *env) dialAs(user, password string, addrs ...string) *clientv3.Client {
	client, err := election.Dial(addrs, nil, user, password)
	e.check(err)
	e.Cleanup(func() { _ = client.Close() })
	return client
}

func (e *env) dial(addrs ...string) *clientv3.Client { return e.dialAs("", "", addrs...) }

// enableAuth creates the user root with the password "secret", at the default bcrypt cost.
func (e *env) enableAuth(s *server) {
	admin := e.dial(s.addr)
	e.must(admin.UserAdd(e.ctx, "root", "secret"))
	e.must(admin.UserGrantRole(e.ctx, "root", "root"))
	e.must(admin.AuthEnable(e.ctx))
}

// serve starts a replica, and returns it with a channel for the result of Serve.
func (e *env) serve(target, name string, opts ...replica.Option) (*replica.Replica, <-chan error) {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	e.check(err)
	state := ledger.New(0)
	r, err := replica.New(e.ctx, "etcd://"+target, replica.State(state),
		append(opts, replica.WithName(name), replica.WithLogger(e.logger(name)))...)
	e.check(err)
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	state.Register(r.Registrar(s))
	ended := make(chan error, 1)
	go func() { ended <- r.Serve(e.ctx, s, lis) }()
	e.Cleanup(func() { _ = r.Stop(e.ctx) })
	return r, ended
}

func (e *env) dialGroup(target string, opts ...transport.Option) *grpc.ClientConn {
	conn, err := grpc.NewClient("replicated://"+target,
		append(interceptor.DialOptions(append(opts, transport.WithLogger(e.logger("client")))...),
			grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	e.check(err)
	e.Cleanup(func() { _ = conn.Close() })
	return conn
}

// connect returns a function that makes one call to the group, which must succeed.
func (e *env) connect(target string, opts ...transport.Option) (call func()) {
	conn := e.dialGroup(target, opts...)
	entry := ledger.Entry{Client: "x"}
	return func() {
		e.Helper()
		entry.Call++
		e.must(ledger.NewClient(conn).Append(e.ctx, entry, ""))
	}
}

func (e *env) register(store election.Election, name string) {
	r, err := store.Register(e.ctx, election.Replica{Member: election.Member{Name: name, Incarnation: 1}, Addr: "a:1"},
		election.Member{})
	e.check(err)
	e.Cleanup(func() { _ = r.Close(e.ctx) })
}

package e2e

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"path/filepath"
	"strings"
	"testing"
	"time"

	etcdtls "go.etcd.io/etcd/client/pkg/v3/transport"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/server/v3/embed"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/testcert"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
	"github.com/understudy-rpc/understudy/transport"
)

// certificate writes a self-signed certificate for 127.0.0.1. It returns the file paths and a
// client configuration that trusts it.
func certificate(t *testing.T) (cert, key string, clientTLS *tls.Config) {
	t.Helper()
	c := testcert.SelfSigned(testcert.Template("none", "127.0.0.1"))
	dir := t.TempDir()
	if err := c.WriteDir(dir); err != nil {
		t.Fatal(err)
	}
	return filepath.Join(dir, "tls.crt"), filepath.Join(dir, "tls.key"), &tls.Config{RootCAs: c.Pool()}
}

// Replicas and clients work with an etcd that requires TLS and authentication. Their permissions
// cover only the group's keys, and the client's are read-only.
func TestEtcdWithTLSAndUsers(t *testing.T) {
	cert, key, clientTLS := certificate(t)
	etcd, err := etcdnode.Start(t.Context(), etcdnode.Config{
		Dir: t.TempDir(), TLS: etcdtls.TLSInfo{CertFile: cert, KeyFile: key},
		Change: func(cfg *embed.Config) {
			useFastTimings(cfg)
			cfg.BcryptCost = 4 // the minimum; with the race detector the default takes seconds per login
		},
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(etcd.Server.Close)
	addr := etcd.Addr

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	admin, err := election.Dial([]string{addr}, clientTLS, "", "")
	if err != nil {
		t.Fatal(err)
	}
	defer admin.Close()
	const prefix = "/understudy/journal/"
	end := clientv3.GetPrefixRangeEnd(prefix)
	must := func(_ any, err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	must(admin.UserAdd(ctx, "root", "root"))
	must(admin.UserGrantRole(ctx, "root", "root"))
	for user, right := range map[string]clientv3.PermissionType{
		"replica": clientv3.PermissionType(clientv3.PermReadWrite),
		"client":  clientv3.PermissionType(clientv3.PermRead),
	} {
		must(admin.RoleAdd(ctx, user))
		must(admin.RoleGrantPermission(ctx, user, prefix, end, right))
		must(admin.UserAdd(ctx, user, "secret"))
		must(admin.UserGrantRole(ctx, user, user))
	}
	must(admin.AuthEnable(ctx))

	serve := func(name, group, password string, tls *tls.Config) (*replica.Replica, <-chan error) {
		t.Helper()
		lis, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		j := ledger.New(0)
		r, err := replica.New(ctx, "etcd://"+addr+"/"+group, replica.State(j), replica.WithName(name),
			replica.WithEtcd(tls, "replica", password))
		if err != nil {
			t.Fatal(err)
		}
		s := grpc.NewServer(interceptor.ServerOptions(r)...)
		j.Register(r.Registrar(s))
		ended := make(chan error, 1)
		go func() { ended <- r.Serve(ctx, s, lis) }()
		t.Cleanup(func() { _ = r.Stop(context.Background()) })
		return r, ended
	}
	for words, try := range map[string]func() <-chan error{
		"authentication failed": func() <-chan error { _, e := serve("x", "journal", "wrong", clientTLS); return e },
		"permission denied":     func() <-chan error { _, e := serve("x", "other", "secret", clientTLS); return e },
	} {
		if err := <-try(); err == nil || !strings.Contains(err.Error(), words) {
			t.Errorf("got %v, want %q", err, words)
		}
	}

	watcher, err := election.Dial([]string{addr}, clientTLS, "client", "secret")
	if err != nil {
		t.Fatal(err)
	}
	defer watcher.Close()
	views := election.NewEtcd(watcher, "journal").Watch(ctx)
	inSync := func(n int) {
		t.Helper()
		for view := range views {
			if len(view.InSync) == n {
				return
			}
		}
		t.Fatalf("timed out waiting for %d in-sync replicas", n)
	}
	first, _ := serve("a", "journal", "secret", clientTLS)
	inSync(1)
	serve("b", "journal", "secret", clientTLS)
	inSync(2)
	conn, err := grpc.NewClient("replicated://"+addr+"/journal",
		append(interceptor.DialOptions(transport.WithEtcd(clientTLS, "client", "secret")),
			grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	client := ledger.NewClient(conn)
	must(client.Append(ctx, ledger.Entry{Client: "x", Call: 1}, ""))
	if err := first.Stop(ctx); err != nil {
		t.Error(err)
	}
	must(client.Append(ctx, ledger.Entry{Client: "x", Call: 2}, ""))
	inSync(1)
}

// Authentication is expensive, so the client repeats it only after etcd has invalidated the token.
func TestEtcdAuthTokenIsReused(t *testing.T) {
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	dir := t.TempDir()
	change := func(cfg *embed.Config) {
		useFastTimings(cfg)
		cfg.BcryptCost = 4
	}
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{Dir: dir, Change: change})
	if err != nil {
		t.Fatal(err)
	}
	addr := etcd.Addr
	peers := etcd.Server.Peers[0].Addr().String()
	admin, err := election.Dial([]string{addr}, nil, "", "")
	if err != nil {
		t.Fatal(err)
	}
	_, err = admin.UserAdd(ctx, "root", "secret")
	if err == nil {
		_, err = admin.UserGrantRole(ctx, "root", "root")
	}
	if err == nil {
		_, err = admin.AuthEnable(ctx)
	}
	if err = errors.Join(err, admin.Close()); err != nil {
		t.Fatal(err)
	}
	client, err := election.Dial([]string{addr}, nil, "root", "secret")
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	streams := func() {
		t.Helper()
		for range 10 { // each Watcher opens a new stream
			watching, stop := context.WithCancel(clientv3.WithRequireLeader(ctx))
			w := clientv3.NewWatcher(client)
			if resp := <-w.Watch(watching, "x", clientv3.WithCreatedNotify()); !resp.Created || resp.Err() != nil {
				t.Fatalf("first watch response = %+v, want Created", resp)
			}
			stop()
			_ = w.Close()
		}
	}
	if _, err := client.Get(ctx, "x"); err != nil {
		t.Fatal(err)
	}
	before := etcd.Server.Server.CommittedIndex()
	streams()
	if now := etcd.Server.Server.CommittedIndex(); now != before {
		t.Errorf("10 streams added %d entries to etcd's log, want 0", now-before)
	}
	if err := etcd.Stop(); err != nil {
		t.Fatal(err)
	}
	again := etcdnode.Config{Dir: dir, Listen: addr, Peers: peers, Change: change}
	if etcd, err = etcdnode.Start(ctx, again); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = etcd.Stop() }()
	first := clientv3.NewWatcher(client) // this watch may fail, which drops the invalid token
	<-first.Watch(clientv3.WithRequireLeader(ctx), "x", clientv3.WithCreatedNotify())
	_ = first.Close()
	streams()
}

//go:build unix

package etcdcompat

import (
	"context"
	"errors"
	"regexp"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"go.etcd.io/etcd/client/v3/namespace"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
	"github.com/understudy-rpc/understudy/transport"
)

func TestClientsWithPasswordsDoNotOverloadEtcd(t *testing.T) {
	const clients = 20
	e := newEnv(t)
	etcd := e.startCluster(1)[0]
	e.enableAuth(etcd)
	e.serve(etcd.addr+"/g", "a", replica.WithEtcd(nil, "root", "secret"))
	call := e.connect(etcd.addr+"/g", transport.WithEtcd(nil, "root", "secret"))
	call()
	var stores []election.Election
	for range clients {
		store := election.NewEtcd(e.dialAs("root", "secret", etcd.addr), "g")
		store.Watch(e.ctx)
		stores = append(stores, store)
	}
	readAll := func(when string) {
		var wg sync.WaitGroup
		for _, store := range stores {
			wg.Go(func() {
				if _, err := store.Read(e.ctx); err != nil {
					t.Errorf("%s: %v", when, err)
				}
			})
		}
		call()
		wg.Wait()
		logins := etcd.logins()
		t.Logf("%s: %d logins by %d etcd clients", when, logins, clients+2)
		if logins > 3 { // they share one, but on a busy machine it may time out
			t.Error("too many logins")
		}
	}
	readAll("at the start")
	etcd.kill()
	e.start(etcd)
	readAll("after a restart of etcd")
}

func TestChangedPasswordIsReportedAndRetriedWithBackoff(t *testing.T) {
	e := newEnv(t)
	etcd := e.startCluster(1)[0]
	e.enableAuth(etcd)
	a, _ := e.serve(etcd.addr+"/g", "a", replica.WithEtcd(nil, "root", "secret"))
	client := ledger.NewClient(e.dialGroup(etcd.addr+"/g", transport.WithEtcd(nil, "root", "secret")))
	e.must(client.Append(e.ctx, ledger.Entry{Client: "x", Call: 1}, ""))
	e.must(e.dialAs("root", "secret", etcd.addr).UserChangePassword(e.ctx, "root", "other"))
	start := time.Now()
	before := etcd.logins()
	for _, pattern := range []string{
		"registration lapsed", "re-registration failed.*process=a.*authentication failed",
		"etcd watch failed.*process=client.*authentication failed",
	} {
		e.await(pattern, func() bool { return regexp.MustCompile(pattern).MatchString(e.logged()) })
	}
	if logins, took := etcd.logins()-before, time.Since(start); logins > 2*(2+int(took.Seconds())) {
		t.Errorf("two processes tried %d logins in %v", logins, took)
	}
	_, ended := e.serve(etcd.addr+"/g", "b", replica.WithEtcd(nil, "root", "secret"))
	if err := <-ended; !errors.Is(err, election.ErrAccessDenied) || strings.Contains(err.Error(), "unreachable") {
		t.Errorf("Serve with a wrong password = %v, want ErrAccessDenied", err)
	}
	_ = a.Stop(e.ctx) // the client cannot learn of a successor
	ctx, cancel := context.WithTimeout(e.ctx, 200*time.Millisecond)
	defer cancel()
	if _, err := client.Append(ctx, ledger.Entry{Client: "x", Call: 2}, ""); err == nil ||
		!strings.Contains(err.Error(), "authentication failed") {
		t.Errorf("a call without a primary returned %v, want the store's rejection", err)
	}
}

func TestClientLogsInToReplacedCluster(t *testing.T) {
	e := newEnv(t)
	etcd := e.startCluster(1)[0]
	for admin, i := e.dial(etcd.addr), 0; i < 50; i++ { // advance the Raft index beyond the next cluster's
		e.must(admin.Put(e.ctx, "k", ""))
	}
	e.enableAuth(etcd)
	store := election.NewEtcd(e.dialAs("root", "secret", etcd.addr), "g")
	e.must(store.Read(e.ctx))
	etcd.kill()
	etcd.dir = t.TempDir()
	e.start(etcd)
	e.enableAuth(etcd)
	if _, ok := <-store.Watch(e.ctx); !ok {
		t.Error("the client never read from the new cluster")
	}
}

func TestGatewayWithFrozenMember(t *testing.T) {
	e := newEnv(t)
	m := e.startCluster(3)
	addr := e.freeAddr()
	e.start(&server{args: []string{"gateway", "start", "--listen-addr", addr,
		"--endpoints", m[0].addr + "," + m[1].addr + "," + m[2].addr}})
	var stores []election.Election
	for range m { // the gateway assigns connections round-robin
		store := election.NewEtcd(e.dial(addr), "g")
		e.must(store.Read(e.ctx))
		stores = append(stores, store)
	}
	follower := m[0]
	if follower.metric("etcd_server_is_leader") == 1 {
		follower = m[1]
	}
	e.check(follower.cmd.Process.Signal(syscall.SIGSTOP))

	// On a busy machine, the member could answer all reads before the signal takes effect.
	e.must(syscall.Wait4(follower.cmd.Process.Pid, nil, syscall.WUNTRACED, nil))
	for _, store := range stores {
		start := time.Now()
		e.must(store.Read(e.ctx))
		t.Logf("a read took %v", time.Since(start))
		if time.Since(start) > 8*time.Second {
			t.Error("the read waited for keepalive to close the connection")
		}
	}
}

func TestLearnerAmongEndpoints(t *testing.T) {
	e := newEnv(t)
	voter := e.startCluster(1)[0]
	learner := e.configure(1, voter)[0]
	e.must(e.dial(voter.addr).MemberAddAsLearner(e.ctx, []string{learner.peerURL}))
	learner.args = append(learner.args, "--initial-cluster-state", "existing")
	e.start(learner)
	e.awaitLeader(learner)
	target := learner.addr + "," + voter.addr + "/g"
	a, _ := e.serve(target, "a")
	e.check(a.Ready(e.ctx))
	b, _ := e.serve(target, "b")
	e.check(b.Ready(e.ctx))
	call := e.connect(target)
	for end := time.Now().Add(4 * election.DefaultTTL); time.Now().Before(end); time.Sleep(100 * time.Millisecond) {
		call()
	}
	if warning := regexp.MustCompile("registration lapsed|for learner").FindString(e.logged()); warning != "" {
		t.Errorf("the log contains %q", warning)
	}
	e.check(a.Stop(e.ctx))
	call()
}

func TestWatchStaysInNamespace(t *testing.T) {
	e := newEnv(t)
	addr := e.startCluster(1)[0].addr
	client := e.dial(addr)
	client.KV = namespace.NewKV(client.KV, "/ns")
	client.Watcher = namespace.NewWatcher(client.Watcher, "/ns")
	client.Lease = namespace.NewLease(client.Lease, "/ns")
	inside := election.NewEtcd(client, "g")
	views := inside.Watch(e.ctx)
	<-views
	e.register(election.NewEtcd(e.dial(addr), "g"), "outside")
	e.register(inside, "inside")
	if got := (<-views).Replicas; len(got) != 1 || got[0].Name != "inside" {
		t.Errorf("the watch reported %v, want only the replica inside the namespace", got)
	}
}

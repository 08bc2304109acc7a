//go:build unix

package etcdcompat

import (
	"context"
	"errors"
	"regexp"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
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

// The steps are those of "Rotate a password" in docs/operations/etcd.md.
func TestPasswordIsRotatedThroughASecondUser(t *testing.T) {
	e := newEnv(t)
	etcd := e.startCluster(1)[0]
	e.enableAuth(etcd)
	target := etcd.addr + "/g"

	admin := e.dialAs("root", "secret", etcd.addr)
	e.must(admin.RoleAdd(e.ctx, "g"))
	e.must(admin.RoleGrantPermission(e.ctx, "g", "/understudy/g/", clientv3.GetPrefixRangeEnd("/understudy/g/"),
		clientv3.PermissionType(clientv3.PermReadWrite)))
	addUser := func(user string) {
		e.must(admin.UserAdd(e.ctx, user, user+"-password"))
		e.must(admin.UserGrantRole(e.ctx, user, "g"))
	}

	names := []string{"a", "b", "c"}
	replicas := map[string]*replica.Replica{}
	start := func(name, user string) {
		replicas[name], _ = e.serve(target, name, replica.WithEtcd(nil, user, user+"-password"))
		e.check(replicas[name].Ready(e.ctx))
	}

	addUser("old")
	for _, name := range names {
		start(name, "old")
	}
	call := e.connect(target, transport.WithEtcd(nil, "root", "secret"))
	call()

	addUser("new")
	for _, name := range slices.Backward(names) {
		e.check(replicas[name].Stop(e.ctx))
		call()
		start(name, "new")
		call()
	}
	e.must(admin.UserDelete(e.ctx, "old"))

	// An election shows that the replicas can still write to etcd.
	primary := slices.IndexFunc(names, func(name string) bool {
		return replicas[name].Status().Role == replica.RolePrimary
	})
	if primary < 0 {
		t.Fatal("the group has no primary")
	}
	e.check(replicas[names[primary]].Stop(e.ctx))
	call()

	if strings.Contains(e.logged(), "authentication failed") {
		t.Error("etcd has rejected a login")
	}
}

func TestGroupRecoversWhenTheOldPasswordReturns(t *testing.T) {
	e := newEnv(t)
	etcd := e.startCluster(1)[0]
	e.enableAuth(etcd)
	target := etcd.addr + "/g"
	a, _ := e.serve(target, "a", replica.WithEtcd(nil, "root", "secret"))
	call := e.connect(target, transport.WithEtcd(nil, "root", "secret"))
	call()

	e.must(e.dialAs("root", "secret", etcd.addr).UserChangePassword(e.ctx, "root", "other"))
	rejected := regexp.MustCompile("re-registration failed.*process=a.*authentication failed")
	e.await("a rejected login", func() bool { return rejected.MatchString(e.logged()) })
	e.await("the outage", func() bool { return a.Status().StoreOutage != "" })

	e.must(e.dialAs("root", "other", etcd.addr).UserChangePassword(e.ctx, "root", "secret"))
	e.await("the end of the outage", func() bool { return a.Status().StoreOutage == "" })

	// A join and a handover each need a write to etcd.
	b, _ := e.serve(target, "b", replica.WithEtcd(nil, "root", "secret"))
	e.check(b.Ready(e.ctx))
	e.check(a.Stop(e.ctx))
	call()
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

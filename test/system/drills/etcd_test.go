//go:build unix

package drills

import (
	"fmt"
	"strings"
	"sync/atomic"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
	"github.com/understudy-rpc/understudy/test/harness/cluster"
	"github.com/understudy-rpc/understudy/test/harness/etcdproc"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

func etcdDown(e *env) {
	e.start(names)
	e.load(light)
	before := e.Group()
	e.killEtcd()
	time.Sleep(time.Minute)
	for _, name := range names {
		e.wantStoreOutage(name)
	}
	etcdproc.RestartMembers(e.t, e.Etcds)
	e.finishUnchanged(before)
}

func etcdCut(e *env) {
	var link netfault.Link
	e.start(names[:1], e.etcdVia(&link))
	e.start(names[1:])
	e.load(light)
	before := e.Group()
	link.Stall()
	time.Sleep(25 * time.Second)
	e.wantStoreOutage("a")
	link.Resume()
	e.finishUnchanged(before)
}

func (e *env) wantStoreOutage(name string) {
	if s, _ := e.Replica(name).Inspect(); s.NotReadyReason != "" || s.StoreOutage == "" {
		e.t.Errorf("status %+v, want ready, degraded and unsafe to restart", s)
	}
}

func etcdSlow(e *env) {
	var slow atomic.Bool
	via := e.etcdVia(slowLink(700*time.Millisecond, &slow))
	e.start(names, via)
	x := e.load(ledger.Load{Callers: 1, Pause: light.Pause, Deadline: 20 * time.Second}, via)
	slow.Store(true)
	time.Sleep(settleTime)
	e.failOver(x)
	e.finish()
}

// failOver kills the primary and waits until another one serves x.
func (e *env) failOver(x *cluster.Client) {
	primary := e.Primary()
	epoch := primary.Epoch()
	killedAt := primary.Kill()
	e.AwaitPrimary(epoch)
	e.report("failover in %v", (e.Now() - killedAt).Round(time.Millisecond))
	x.Await(10)
}

// sharedMachine kills a backup together with etcd's leader, as the loss of their machine would.
func sharedMachine(e *env) {
	e.start(names)
	e.check(e.ctl("set-min-in-sync", group, "2"))
	e.check(e.ctl("set-level", group, "stable"))
	e.AwaitInSync(names...)
	x := e.load(ledger.Load{Callers: 1, Pause: 10 * time.Millisecond, Deadline: 20 * time.Second})
	x.Await(100)

	backup := e.Replica("c")
	if backup == e.Primary() {
		backup = e.Replica("b")
	}
	e.awaitEtcdLeader().Kill()
	killedAt := backup.Kill()

	e.awaitEtcdLeader()
	electedAt := e.Now()
	x.Await(2)
	ownPause := e.Now() - electedAt

	e.report("etcd elected in %v, calls resumed %v later", (electedAt - killedAt).Round(time.Millisecond),
		ownPause.Round(time.Millisecond))
	if ownPause > 1500*time.Millisecond {
		e.t.Errorf("calls resumed %v after etcd, want them not to wait for the backup's registration", ownPause)
	}
	e.finish()
}

// awaitEtcdLeader waits until a running member of etcd is its leader, and returns that member.
func (e *env) awaitEtcdLeader() (leader *etcdproc.Server) {
	client, err := clientv3.New(clientv3.Config{Endpoints: strings.Split(e.Endpoints(), ","), Logger: zap.NewNop()})
	e.check(err)
	defer client.Close()

	e.Poll("etcd has a leader", func() bool {
		for _, member := range e.Etcds {
			if !member.Running() {
				continue
			}
			s, err := client.Status(e.t.Context(), member.Addr())
			if err == nil && s.Leader == s.Header.MemberId {
				leader = member
			}
		}
		return leader != nil
	})
	return leader
}

func passwords(e *env) {
	const password = "-etcd-password=" + cluster.EtcdPassword
	e.EnableAuth()
	e.start(names, password)
	e.load(light, password)
	before := e.Group()
	var clients []*cluster.Client
	for i := range 19 {
		clients = append(clients, e.StartClient(fmt.Sprint("y", i), password))
	}
	for _, y := range clients { // a client's first call also waits for its login
		y.Load(ledger.Load{Callers: 1, Calls: 1, Deadline: 30 * time.Second})
	}
	for _, y := range clients {
		e.Poll(y.Name+"'s first call", func() bool { return len(y.Calls()) > 0 })
		y.Load(ledger.Load{Callers: 1, Pause: 500 * time.Millisecond, Deadline: light.Deadline})
	}
	e.killEtcd()
	etcdproc.RestartMembers(e.t, e.Etcds)
	time.Sleep(2 * light.Deadline)
	e.AwaitRegistered(names...)
	e.finishUnchanged(before)
}

// etcdLost also fails over afterwards, to show that the group uses the new etcd.
func etcdLost(e *env) {
	e.start(names)
	x := e.load(light)
	x.Await(20)
	e.killEtcd()
	for _, member := range e.Etcds {
		member.Wipe()
	}
	time.Sleep(settleTime)
	etcdproc.RestartMembers(e.t, e.Etcds)
	e.AwaitRegistered(names...)
	e.check(e.ctl("reattach", group))
	e.AwaitInSync(names...)
	e.failOver(x)
	e.finish()
}

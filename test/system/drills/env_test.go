//go:build unix

package drills

import (
	"fmt"
	"net"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/testutil/netfault"
	"github.com/understudy-rpc/understudy/test/harness/cluster"
	"github.com/understudy-rpc/understudy/test/harness/etcdproc"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

const (
	group = "journal"
	// settleTime is long enough for a fault to cause a delayed failover or eviction.
	settleTime = 3 * time.Second
)

var (
	names = []string{"a", "b", "c"} // the first is the initial primary
	// light has a deadline much shorter than the outages, so that waiting counts as failing.
	light = ledger.Load{Callers: 1, Pause: 50 * time.Millisecond, Deadline: 5 * time.Second}
)

// An env holds the processes and the outcome of one drill.
type env struct {
	*cluster.Cluster
	*outcome
	t       *testing.T
	ctlPath string
}

// newCluster starts three etcd members with etcd's default timeouts. Frequent snapshots keep a
// restarted member from replaying logins, so that it forgets its tokens.
func newCluster(t *testing.T) *cluster.Cluster {
	members := etcdproc.StartMembers(t, 3, "-tick=100", "-election=1000", "-snapshot-count=1")
	return cluster.NewOn(t, understudy.Reflected, members...)
}

// build compiles the program in a directory of the repository, and returns its path.
func build(t *testing.T, dir string, flags ...string) string {
	path := filepath.Join(t.TempDir(), filepath.Base(dir))
	args := append([]string{"-C", filepath.Join("../../..", dir), "build", "-o", path}, flags...)
	if out, err := exec.CommandContext(t.Context(), "go", args...).CombinedOutput(); err != nil {
		t.Fatalf("build %s: %v\n%s", dir, err, out)
	}
	return path
}

func (e *env) check(err error) {
	e.t.Helper()
	if err != nil {
		e.t.Fatal(err)
	}
}

// report adds a measurement to the drill's row.
func (e *env) report(format string, args ...any) {
	e.measured = append(e.measured, fmt.Sprintf(format, args...))
}

// ctl runs understudyctl.
func (e *env) ctl(args ...string) error {
	cmd := exec.CommandContext(e.t.Context(), e.ctlPath, append(args, "--etcd", e.Endpoints())...)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("understudyctl %v: %w\n%s", args, err, out)
	}
	return nil
}

// start starts the named replicas in turn, and waits until each is ready.
func (e *env) start(names []string, args ...string) {
	for _, name := range names {
		e.awaitReady(e.StartReplica(name, args...))
	}
}

func (e *env) awaitReady(r *cluster.Replica) {
	e.Poll(r.Name+" is ready", func() bool {
		s, _ := r.Inspect()
		return s.NotReadyReason == ""
	})
}

// load starts a client and waits for its first reply.
func (e *env) load(l ledger.Load, args ...string) *cluster.Client {
	x := e.StartClient("x", args...)
	x.Load(l)
	x.Await(1)
	return x
}

// finish checks that the replicas agree, and that each call succeeded and was executed once.
func (e *env) finish() {
	r := e.Finish().NoneFailed()
	e.report("%d calls, %d failed, %d lost, slowest %v", r.Calls, r.Failed, r.Lost,
		cluster.Longest(r.Ledgers, 0, e.Now()).Round(time.Millisecond))
}

// finishUnchanged is like finish, but also requires the epoch and the incarnations of before.
func (e *env) finishUnchanged(before election.State) {
	time.Sleep(settleTime)
	if now := e.Group(); now.Epoch != before.Epoch || !slices.Equal(now.InSync, before.InSync) {
		e.t.Errorf("epoch %d with %v, want epoch %d with %v", now.Epoch, now.InSync, before.Epoch, before.InSync)
		e.report("members changed")
	}
	e.finish()
}

func (e *env) killEtcd() {
	for _, member := range e.Etcds {
		member.Kill()
	}
}

// etcdVia returns the flag that makes a process reach all etcd members over link.
func (e *env) etcdVia(link *netfault.Link) string {
	var addrs []string
	for _, member := range e.Etcds {
		proxy, err := netfault.NewProxy(member.Addr(), link)
		e.check(err)
		e.t.Cleanup(proxy.Close)
		addrs = append(addrs, proxy.Addr())
	}
	return "-etcd=" + strings.Join(addrs, ",")
}

// slowLink returns a link that has the given round-trip time once enabled is set.
func slowLink(rtt time.Duration, enabled *atomic.Bool) *netfault.Link {
	wrap := func(c net.Conn) net.Conn { return slowConn{netfault.Delay(c, rtt/2), c, enabled} }
	return &netfault.Link{Wrap: func(a, b net.Conn) (net.Conn, net.Conn) { return wrap(a), wrap(b) }}
}

// A slowConn is a delayed connection whose writes bypass the delay until enabled is set.
type slowConn struct {
	net.Conn
	direct  net.Conn
	enabled *atomic.Bool
}

func (c slowConn) Write(b []byte) (int, error) {
	if c.enabled.Load() {
		return c.Conn.Write(b)
	}
	return c.direct.Write(b)
}

package e2e

import (
	"fmt"
	"os"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/cluster"
	"github.com/understudy-rpc/understudy/test/harness/etcdproc"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// Latency bounds are built from the protocol's timeouts, plus slack for a busy machine.
const (
	primaryLease     = time.Second
	heartbeatTimeout = 500 * time.Millisecond
	slack            = 8 * time.Second
)

func TestMain(m *testing.M) {
	code := m.Run()
	cluster.Clean()
	os.Exit(code)
}

// atEachLevel runs a scenario at every replication level, in parallel.
func atEachLevel(t *testing.T, scenario func(*testing.T, understudy.Level)) {
	t.Parallel()
	for l := understudy.Reflected; l <= understudy.Stable; l++ {
		t.Run(l.String(), func(t *testing.T) {
			t.Parallel()
			scenario(t, l)
		})
	}
}

// threeUnderLoad starts replicas a, b and c, and clients x and y that call steadily.
func threeUnderLoad(t *testing.T, l understudy.Level) (c *cluster.Cluster, x, y *cluster.Client) {
	t.Helper()
	c = cluster.New(t, l)
	c.StartReplicas("a", "b", "c")
	x, y = c.StartClient("x"), c.StartClient("y")
	for _, client := range []*cluster.Client{x, y} {
		client.Load(cluster.Steady)
		client.Await(20)
	}
	return c, x, y
}

// A suspended primary is replaced and later rejoins as a new incarnation. Its superseded replies
// are rejected even by a client that can reach no other replica.
//
// Below Stable, isolating that client is a second fault, so it may receive DataLoss.
func TestPrimaryStopped(t *testing.T) {
	atEachLevel(t, func(t *testing.T, l understudy.Level) {
		c := cluster.New(t, l)
		c.StartReplicas("a", "b", "c")
		x := c.StartClient("x")
		y := c.StartClient("y")

		links := linksTo(t, c, y, "a", "b", "c")
		for _, client := range []*cluster.Client{x, y} {
			client.Load(cluster.Steady)
			client.Await(20)
		}

		c.AwaitInSync("a", "b", "c")
		old := c.Primary()
		epoch := old.Epoch()
		// Stall the replies to y until after the takeover. Refuse new connections, because y would
		// close the old one after reconnecting.
		links[old.Name].StallReplies()
		links[old.Name].Refuse()
		y.AwaitHeld(old, cluster.Steady.Callers)
		c.Sleep(50 * time.Millisecond)
		stopped := old.Stop()
		for name, link := range links {
			if name != old.Name {
				link.Partition()
			}
		}
		next := c.AwaitPrimary(epoch)
		x.Await(20)
		c.Sleep(3*time.Second - (c.Now() - stopped))
		continued := old.Continue()
		links[old.Name].Resume()
		old.AwaitRole(replica.RoleBackup, epoch)
		c.AwaitInSync("a", "b", "c")

		refused := y.Stats()
		t.Logf("stats of client y, which reached only the old primary: %+v", refused)
		if refused.Expired+refused.Fenced == 0 {
			t.Error("the client noticed no late reply from the deposed primary, want at least one")
		}
		for _, link := range links {
			link.Heal()
		}
		x.Await(20)
		y.Await(20)
		if c.Primary() != next {
			t.Logf("%s is no longer the primary", next.Name)
		}
		r := c.Finish()
		if l == understudy.Stable {
			r.NoneFailed()
		} else {
			r.FailedOnly(codes.DataLoss)
		}
		r.MaxLatency("x, when the primary stopped", stopped, stopped+time.Second, x)
		r.MaxLatency("x, when the old primary resumed", continued, continued+time.Second, x)
	})
}

// Calls continue during an etcd outage, without a failover.
func TestCallsContinueDuringEtcdOutage(t *testing.T) {
	t.Parallel()
	for _, fault := range []struct {
		name         string
		fail, repair func(*etcdproc.Server)
		description  string
	}{
		{"Stopped", (*etcdproc.Server).Stop, (*etcdproc.Server).Continue, "etcd is suspended"},
		{"Killed", (*etcdproc.Server).Kill, (*etcdproc.Server).Restart, "etcd is killed and restarted"},
	} {
		t.Run(fault.name, func(t *testing.T) {
			t.Parallel()
			const outage = 5 * time.Second
			c, x, y := threeUnderLoad(t, understudy.Reflected)
			epoch := c.Primary().Epoch()
			from := c.Now()
			fault.fail(c.Etcd)
			c.Sleep(outage)
			x.Await(20)
			fault.repair(c.Etcd)
			to := c.Now()
			x.Await(20)
			y.Await(20)
			r := c.Finish().NoneFailed()
			if now := c.Primary().Epoch(); now != epoch {
				t.Errorf("epoch changed from %d to %d", epoch, now)
			}
			if latency := r.MaxLatency("etcd outage", from, to); latency > primaryLease+slack {
				t.Errorf("a call took %v for an etcd outage of %v", latency, to-from)
			}
		})
	}
}

// If a client dies together with the primary, the other clients continue without silent loss.
func TestClientAndPrimaryKilled(t *testing.T) {
	atEachLevel(t, func(t *testing.T, l understudy.Level) {
		c, x, y := threeUnderLoad(t, l)
		z := c.StartClient("z")
		z.Load(cluster.Steady)
		z.Await(20)
		p := c.Primary()
		epoch := p.Epoch()
		z.Kill()
		at := p.Kill()
		next := c.AwaitPrimary(epoch)
		x.Await(20)
		y.Await(20)
		p.Start()
		c.AwaitInSync("a", "b", "c")
		r := c.Finish()
		if l == understudy.Stable {
			r.NoneFailed()
		} else {
			r.FailedOnly(codes.DataLoss) // z's last request may have reached only the primary
		}
		t.Logf("%+v", next.Failovers())
		if latency := r.MaxLatency("takeover", at, at+time.Second); latency > primaryLease+primaryLease/10+slack {
			t.Errorf("a call took too long: %v", latency)
		}
	})
}

// The primary keeps serving after all backups die. At Stable it must evict them first.
func TestBackupsKilled(t *testing.T) {
	atEachLevel(t, func(t *testing.T, l understudy.Level) {
		c, x, y := threeUnderLoad(t, l)
		p := c.Primary()
		var at time.Duration
		for _, name := range []string{"a", "b", "c"} {
			if name != p.Name {
				at = c.Replica(name).Kill()
			}
		}
		x.Await(50)
		y.Await(50)
		c.AwaitInSync(p.Name)
		r := c.Finish().NoneFailed()
		r.MaxLatency("backups killed", at-100*time.Millisecond, at+time.Second)
		if now := c.Primary(); now != p {
			t.Errorf("primary = %s, want %s", now.Name, p.Name)
		}
	})
}

// Below MinInSync the primary rejects new calls without executing them. Calls in progress wait, and
// complete when a backup rejoins.
func TestMinInSync(t *testing.T) {
	t.Parallel()
	c := cluster.New(t, understudy.Stable)
	c.StartReplica("a", "-min", "2")
	c.AwaitPrimary(0)
	c.StartReplica("b", "-min", "2")
	c.AwaitInSync("a", "b")
	x := c.StartClient("x")
	x.Load(cluster.Steady)
	x.Await(20)
	b := c.Replica("b")
	b.Kill()
	// All of x's callers may now be blocked in a call, so a second client makes the new calls.
	c.Replica("a").AwaitLog("min_in_sync=2")
	y := c.StartClient("y")
	y.Load(cluster.Steady)
	y.AwaitFailed(10)
	b.Start()
	c.AwaitInSync("a", "b")
	y.Await(20)
	x.Await(20)
	c.Finish().FailedOnly(codes.Unavailable)
}

// If the new primary is killed right after its election, the last replica takes over.
func TestSuccessorKilled(t *testing.T) {
	atEachLevel(t, func(t *testing.T, l understudy.Level) {
		c, x, y := threeUnderLoad(t, l)
		first := c.Primary()
		epoch := first.Epoch()
		at := first.Kill()
		second := c.AwaitElected(epoch)
		epoch = second.Epoch()
		t.Logf("the successor is killed %v after the primary", second.Kill()-at)
		c.AwaitPrimary(epoch)
		x.Await(20)
		y.Await(20)
		first.Start()
		second.Start()
		c.AwaitInSync("a", "b", "c")
		r := c.Finish().NoneFailed()
		r.MaxLatency("both takeovers", at, at+time.Second)
	})
}

// When all replicas are dead, calls that may have executed wait for their deadlines, and the others
// fail immediately with Unavailable. A restarted replica logs that the group is down and does not
// re-create it.
func TestAllKilled(t *testing.T) {
	t.Parallel()
	c := cluster.New(t, understudy.Reflected)
	c.StartReplicas("a", "b")
	x := c.StartClient("x")
	x.Load(ledger.Load{Callers: 4, Pause: 10 * time.Millisecond, Deadline: 2 * time.Second})
	x.Await(20)
	for _, name := range []string{"a", "b"} {
		c.Replica(name).Kill()
	}
	x.AwaitFailed(4)
	a := c.Replica("a")
	a.Start()
	a.AwaitLog("the group is down")
	x.AwaitFailed(4) // these calls may have started before the restart
	x.AwaitFailed(4)
	x.Finish()
	waited := 0
	refused := 0
	for _, call := range x.Calls() {
		switch {
		case call.Code == codes.OK:
		case call.Code == codes.DeadlineExceeded:
			waited++
		case call.Code == codes.Unavailable && strings.Contains(call.Text, "the group is down since"):
			refused++
		default:
			t.Errorf("call %d of client x failed unexpectedly: %v: %s", call.Call, call.Code, call.Text)
		}
		if latency := call.End - call.Start; latency > 2*time.Second+slack {
			t.Errorf("x/%d took %v, its deadline was 2 s", call.Call, latency)
		}
	}
	if role := a.Status().Role; role != "joining" {
		t.Errorf("restarted replica has role %s, want joining", role)
	}
	if refused == 0 {
		t.Error("no call reported that the group is down")
	}
	t.Logf("%d calls timed out, %d failed immediately", waited, refused)
}

// A suspended backup delays calls only at Stable, and only until it is evicted. It rejoins when
// resumed.
func TestBackupStopped(t *testing.T) {
	atEachLevel(t, func(t *testing.T, l understudy.Level) {
		c, x, y := threeUnderLoad(t, l)
		p := c.Primary()
		epoch := p.Epoch()
		b := c.Replica("b")
		if b == p {
			b = c.Replica("c")
		}
		at := b.Stop()
		c.AwaitInSync(othersOf(b.Name)...)
		x.Await(50)
		y.Await(50)
		evicted := c.Now()
		c.Sleep(2*time.Second - (c.Now() - at))
		b.Continue()
		c.AwaitInSync("a", "b", "c")
		r := c.Finish().NoneFailed()
		bound := slack
		if l == understudy.Stable {
			bound += heartbeatTimeout + primaryLease
		}
		if latency := r.MaxLatency("until eviction", at, evicted); latency > bound {
			t.Errorf("a call took too long: %v", latency)
		}
		if now := c.Primary().Epoch(); now != epoch {
			t.Logf("epoch changed from %d to %d", epoch, now)
		}
	})
}

func othersOf(name string) (others []string) {
	for _, n := range []string{"a", "b", "c"} {
		if n != name {
			others = append(others, n)
		}
	}
	return others
}

// A restarted process reclaims its name without waiting for the old lease, but a second process
// cannot take the name of a live one.
func TestReplicaNameIsExclusiveAndReusable(t *testing.T) {
	t.Parallel()
	c, x, _ := threeUnderLoad(t, understudy.Direct)
	for _, r := range []*cluster.Replica{c.Primary(), c.Replica("c")} {
		at := r.Kill()
		r.Start()
		r.AwaitRole(replica.RoleBackup, 0)
		t.Logf("%s rejoined %v after it was killed", r.Name, (c.Now() - at).Round(time.Millisecond))
		c.AwaitInSync("a", "b", "c")
	}
	x.Await(20)
	for _, r := range []*cluster.Replica{c.Primary(), c.Replica("b")} {
		log, err := r.RunDuplicate()
		if err == nil {
			t.Errorf("duplicate of %s exited without an error", r.Name)
		}
		if want := fmt.Sprintf("the name %q is taken", r.Name); !strings.Contains(log, want) {
			t.Errorf("duplicate of %s did not log %q:\n%s", r.Name, want, log)
		}
	}
	x.Await(20)
	c.AwaitInSync("a", "b", "c")
	c.Finish().NoneFailed()
}

// A replica receives a 20 MiB state under load and then becomes the primary.
func TestJoinWithLargeState(t *testing.T) {
	atEachLevel(t, func(t *testing.T, l understudy.Level) {
		if l == understudy.Direct {
			t.Skip("nothing is different at Direct, and transfers are slow with the race detector")
		}
		const ballast = 20 << 20
		c := cluster.New(t, l)
		a := c.StartReplica("a", "-ballast", fmt.Sprint(ballast))
		c.AwaitPrimary(0)
		x := c.StartClient("x")
		x.Load(cluster.Steady)
		x.Await(20)
		from := c.Now()
		b := c.StartReplica("b")
		c.AwaitInSync("a", "b")
		to := c.Now()
		epoch := a.Epoch()
		at := a.Kill()
		if next := c.AwaitPrimary(epoch); next != b {
			t.Errorf("primary = %s, want b", next.Name)
		}
		x.Await(50)
		a.Start()
		c.AwaitInSync("a", "b")
		r := c.Finish().NoneFailed()
		t.Logf("b was in-sync after %v", (to - from).Round(time.Millisecond))
		r.MaxLatency("during the join", from, to)
		r.MaxLatency("during the takeover", at, at+time.Second)
	})
}

// Calls in flight on a connection that is reset complete exactly once.
func TestConnectionReset(t *testing.T) {
	atEachLevel(t, func(t *testing.T, l understudy.Level) {
		c, links, x := behindLinks(t, l)
		for range 5 {
			links[c.Primary().Name].Reset()
			x.Await(50)
		}
		c.Finish().NoneFailed()
	})
}

// Calls in flight on a half-open connection to the primary complete exactly once, either when the
// connection is reset or when a backup announces its takeover.
func TestConnectionHalfOpen(t *testing.T) {
	atEachLevel(t, func(t *testing.T, l understudy.Level) {
		c, links, x := behindLinks(t, l)
		p := c.Primary()
		from := c.Now()
		links[p.Name].HalfOpen()
		c.Sleep(time.Second)
		links[p.Name].Reset()
		x.Await(50)

		p = c.Primary()
		links[p.Name].HalfOpen()
		c.Sleep(100 * time.Millisecond)
		at := p.Kill()
		x.Await(50)
		p.Start()
		c.AwaitInSync("a", "b")
		r := c.Finish().NoneFailed()
		r.MaxLatency("half-open for a second", from, from+time.Second)
		r.MaxLatency("half-open, and then the primary dies", at, at+time.Second)
	})
}

// behindLinks starts replicas a and b, and a heavily loaded client that reaches each through a
// proxy.
func behindLinks(
	t *testing.T, l understudy.Level,
) (c *cluster.Cluster, links map[string]*proxy, x *cluster.Client) {
	t.Helper()
	c = cluster.New(t, l)
	c.StartReplicas("a", "b")
	x = c.StartClient("x")
	links = linksTo(t, c, x, "a", "b")
	load := cluster.Steady
	load.Pause = time.Millisecond
	x.Load(load)
	x.Await(50)
	return c, links, x
}

// linksTo routes a client through one proxy per replica. A restarted replica has a new address and
// bypasses its proxy.
func linksTo(t *testing.T, c *cluster.Cluster, x *cluster.Client, names ...string) map[string]*proxy {
	t.Helper()
	links := map[string]*proxy{}
	routes := map[string]string{}
	for _, name := range names {
		addr := c.Replica(name).Addr()
		links[name] = newProxy(t, addr)
		routes[addr] = links[name].Addr()
	}
	x.Route(routes)
	return links
}

package e2e

import (
	"slices"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/cluster"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// Suspending any process for 300 ms causes no failover or eviction. The test is not parallel,
// because other tests would prolong the pause.
func TestShortPauseCausesNoFailover(t *testing.T) {
	const stall = 300 * time.Millisecond
	c, x, y := threeUnderLoad(t, understudy.Stable)
	p := c.Primary()
	b := c.Replica("a")
	if b == p {
		b = c.Replica("b")
	}
	for _, target := range []struct {
		name         string
		stop, resume func()
	}{
		{"the primary", func() { p.Stop() }, func() { p.Continue() }},
		{"a backup", func() { b.Stop() }, func() { b.Continue() }},
		{"a client", x.Stop, x.Continue},
		{"etcd", c.Etcd.Stop, c.Etcd.Continue},
	} {
		initial := c.Group()
		for range 2 {
			at := c.Now()
			target.stop()
			c.Sleep(stall - (c.Now() - at))
			target.resume()
			x.Await(20)
			y.Await(20)
			c.Sleep(stall)
		}
		if current := c.Group(); current.Epoch != initial.Epoch || !slices.Equal(current.InSync, initial.InSync) {
			t.Errorf("pausing %s for %v changed the in-sync set from %v (epoch %d) to %v (epoch %d)",
				target.name, stall, initial.InSync, initial.Epoch, current.InSync, current.Epoch)
		}
	}
	c.Finish().NoneFailed()
}

// A replica of another group takes over a dead replica's address and name. It must not serve our
// group's clients, whether existing or new.
func TestAddressReused(t *testing.T) {
	t.Parallel()
	c := cluster.New(t, understudy.Stable)
	c.StartReplicaOnFixedPort("a")
	c.AwaitPrimary(0)
	c.StartReplica("b")
	c.AwaitInSync("a", "b")
	x := c.StartClient("x")
	x.Load(cluster.Steady)
	x.Await(20)
	a := c.Replica("a")
	epoch := a.Epoch()
	a.Kill()
	other := a.StartForeign("another")
	y := c.StartClient("y")
	y.Load(cluster.Steady)
	other.AwaitRole(replica.RolePrimary)
	c.AwaitPrimary(epoch)
	x.Await(50)
	y.Await(50)
	if n := other.Executed(); n > 0 {
		t.Errorf("%d calls were executed by another group", n)
	}
	other.Kill()
	a.Start()
	c.AwaitInSync("a", "b")
	x.Await(20)
	y.Await(20)
	c.Finish().NoneFailed()
}

// Processes that reuse the names of live replicas do not disturb the group, with or without its
// credentials.
func TestDuplicateReplicasAreRejected(t *testing.T) {
	t.Parallel()
	for _, credentials := range []string{"Same", "Others"} {
		t.Run(credentials, func(t *testing.T) {
			t.Parallel()
			group := t.TempDir()
			others := t.TempDir()
			for _, dir := range []string{group, others} {
				if err := ledger.WriteTLS(dir); err != nil {
					t.Fatal(err)
				}
			}
			c := cluster.New(t, understudy.Stable)
			for i, name := range []string{"a", "b", "c"} {
				c.StartReplica(name, "-peer-tls", group)
				if i == 0 {
					c.AwaitPrimary(0)
				}
			}
			c.AwaitInSync("a", "b", "c")
			x := c.StartClient("x")
			x.Load(cluster.Steady)
			x.Await(20)
			initial := c.Group()
			var duplicates []*cluster.Extra
			for _, name := range []string{"a", "b", "c"} {
				r := c.Replica(name)
				if credentials == "Same" {
					duplicates = append(duplicates, r.StartDuplicate("duplicate"))
				} else {
					duplicates = append(duplicates, r.StartDuplicate("duplicate", "-peer-tls", others))
				}
			}
			c.Sleep(2 * election.DefaultTTL)
			for _, duplicate := range duplicates {
				if role := duplicate.Role(); role != "" && role != replica.RoleJoining && role != replica.RoleStopped {
					t.Errorf("a duplicate replica reached role %s", role)
				}
				duplicate.Kill()
			}
			x.Await(20)
			c.Finish().NoneFailed()
			wantGroupUnchanged(t, c, initial)
		})
	}
}

// On SIGTERM a replica hands over if it is the primary, and exits promptly.
func TestGracefulStopFailsNoCalls(t *testing.T) {
	atEachLevel(t, func(t *testing.T, l understudy.Level) {
		c, x, y := threeUnderLoad(t, l)
		for _, isPrimary := range []bool{true, false} {
			p := c.Primary()
			epoch := p.Epoch()
			r := p
			if !isPrimary {
				r = c.Replica(othersOf(p.Name)[0])
			}
			at, took := r.Terminate()
			t.Logf("%s (primary: %t) exited after %v", r.Name, isPrimary, took.Round(time.Millisecond))
			if took > time.Second+slack {
				t.Errorf("%s took too long to exit: %v", r.Name, took)
			}
			if isPrimary {
				c.AwaitPrimary(epoch)
			}
			x.Await(20)
			y.Await(20)
			t.Logf("calls resumed within %v", c.Now()-at)
			r.Start()
			c.AwaitInSync("a", "b", "c")
		}
		c.Finish().NoneFailed()
	})
}

// A NAT drops an idle client's connections. The client reconnects on its next call, without
// delaying other clients.
func TestIdleClientRecoversFromHalfOpenConnections(t *testing.T) {
	atEachLevel(t, func(t *testing.T, l understudy.Level) {
		c := cluster.New(t, l)
		c.StartReplicas("a", "b", "c")
		x := c.StartClient("x")
		y := c.StartClient("y")
		y.Load(cluster.Steady)
		x.Load(cluster.Steady)
		x.Await(20)
		x.Idle()
		at := x.HalfOpen()
		x.Load(ledger.Load{Callers: 2, Pause: 10 * time.Millisecond, Deadline: 20 * time.Second})
		x.Await(20)
		y.Await(20)
		r := c.Finish().NoneFailed()
		if latency := r.MaxLatency("x, after its connections are half-open", at, at+time.Second,
			x); latency > 5*time.Second+slack {
			t.Errorf("a call took too long: %v", latency)
		}
		r.MaxLatency("y", at, at+time.Second, y)
	})
}

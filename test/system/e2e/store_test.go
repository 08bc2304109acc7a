package e2e

import (
	"cmp"
	"slices"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/test/harness/cluster"
	"github.com/understudy-rpc/understudy/test/harness/etcdproc"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// wantGroupUnchanged checks that the group, epoch, primary and in-sync set still match initial.
func wantGroupUnchanged(t *testing.T, c *cluster.Cluster, initial election.State) {
	t.Helper()
	current := c.Group()
	if current.Group != initial.Group || current.Epoch != initial.Epoch || current.Primary != initial.Primary ||
		!slices.Equal(current.InSync, initial.InSync) {
		t.Errorf("group changed from %+v\nto %+v", initial, current)
	}
}

// While etcd's data is stale, calls continue and every replica reports the error.
// After the repair, no call has failed or been lost.
func TestCallsContinueWhileEtcdIsStale(t *testing.T) {
	t.Parallel()
	for _, fault := range []struct {
		name string
		// prepare may change the group. inject corrupts etcd and returns a function that repairs
		// it.
		prepare func(c *cluster.Cluster) (data string)
		inject  func(c *cluster.Cluster, data string) (repair func())
	}{
		{"Emptied", nil, func(c *cluster.Cluster, _ string) func() {
			newest := c.ReplaceEtcdData("")
			return func() { c.ReplaceEtcdData(newest) }
		}},
		{"Restored", func(c *cluster.Cluster) string {
			earlier := c.BackUpEtcd()
			p := c.Primary()
			epoch := p.Epoch()
			p.Kill()
			c.AwaitPrimary(epoch)
			p.Start()
			c.AwaitInSync("a", "b", "c")
			return earlier
		}, func(c *cluster.Cluster, earlier string) func() {
			newest := c.ReplaceEtcdData(earlier)
			return func() { c.ReplaceEtcdData(newest) }
		}},
		{"KeysDeleted", (*cluster.Cluster).BackUpEtcd, func(c *cluster.Cluster, whole string) func() {
			c.DeleteKeys()
			return func() {
				seen := c.Revision()
				c.ReplaceEtcdData(whole)
				c.BumpRevision(seen)
			}
		}},
	} {
		t.Run(fault.name, func(t *testing.T) {
			t.Parallel()
			const outage = 4 * time.Second
			c, x, y := threeUnderLoad(t, understudy.Stable)
			data := ""
			if fault.prepare != nil {
				data = fault.prepare(c)
			}
			x.Await(20)
			initial := c.Group()
			at := c.Now()
			repair := fault.inject(c, data)
			for _, name := range []string{"a", "b", "c"} {
				c.Replica(name).AwaitStoreError()
			}
			c.Sleep(outage - (c.Now() - at))
			x.Await(20)
			repair()
			x.Await(20)
			y.Await(20)
			r := c.Finish().NoneFailed()
			wantGroupUnchanged(t, c, initial)
			r.MaxLatency("while etcd was stale", at, at+outage)
		})
	}
}

// etcd is restored to before a failover and stays on that data. The primary repairs the record, and
// the next election works on the result.
func TestPrimaryRepairsRestoredEtcd(t *testing.T) {
	t.Parallel()
	c, x, _ := threeUnderLoad(t, understudy.Stable)
	failOver := func() {
		p := c.Primary()
		epoch := p.Epoch()
		p.Kill()
		c.AwaitPrimary(epoch)
		p.Start()
		c.AwaitInSync("a", "b", "c")
		x.Await(20)
	}
	earlier := c.BackUpEtcd()
	failOver()
	epoch := c.Group().Epoch
	c.ReplaceEtcdData(earlier)
	c.Primary().AwaitStoreError()
	c.Primary().AwaitLog("repaired the group's record")
	x.Await(20)
	if got := c.Group().Epoch; got != epoch {
		t.Fatalf("etcd has epoch %d, want %d", got, epoch)
	}
	failOver()
	c.Finish().NoneFailed()
}

// A new process creates an unrelated group in an emptied etcd. That group must not serve the
// original group's clients, which resume once etcd's data is restored.
func TestAnotherGroupInAnEmptyEtcd(t *testing.T) {
	t.Parallel()
	c, x, y := threeUnderLoad(t, understudy.Stable)
	initial := c.Group()
	newest := c.ReplaceEtcdData("")
	reserved := c.ReserveGroup(1) // an unrelated ID, so that the original group does not count as replaced
	other := c.Replica("a").StartExtra("other", "replica", "-etcd", c.Etcd.Addr(), "-name", "d", "-level",
		c.Level().String())
	c.ReplaceGroup("d", reserved)
	other.AwaitRole(replica.RolePrimary)
	c.Sleep(2 * time.Second)
	if n := other.Executed(); n > 0 {
		t.Errorf("the new group executed %d calls meant for the original group", n)
	}
	other.Kill()
	c.ReplaceEtcdData(newest)
	x.Await(20)
	y.Await(20)
	c.Finish().NoneFailed()
	wantGroupUnchanged(t, c, initial)
}

// Only an operator can replace a group whose replicas are all dead. Existing clients then receive
// DataLoss followed by FailedPrecondition, and new clients are served.
func TestGroupIsReplaced(t *testing.T) {
	t.Parallel()
	c, x, y := threeUnderLoad(t, understudy.Stable)
	x.Idle()
	y.Idle()
	initial := c.Group()
	for _, name := range []string{"a", "b", "c"} {
		c.Replica(name).Kill()
	}
	b := c.Replica("b")
	b.Start()
	c.Sleep(4 * time.Second)                          // let the dead replicas' leases expire
	if now := c.Group(); now.Group != initial.Group { // the epoch may have changed between the kills
		t.Fatalf("group changed from %+v to %+v without an operator request", initial, now)
	}
	c.ReplaceGroup("b", initial.Group.ID)
	c.AwaitInSync("b")
	for _, name := range []string{"a", "c"} {
		c.Replica(name).Start()
	}
	c.AwaitInSync("a", "b", "c")
	if now := c.Group(); now.Group == initial.Group {
		t.Fatalf("group %x was not replaced", now.Group.ID)
	}
	for _, client := range []*cluster.Client{x, y} {
		client.Load(cluster.Steady)
		client.AwaitFailed(20)
		client.Finish()
		failed := slices.DeleteFunc(client.Calls(), func(c ledger.Call) bool { return c.Code == codes.OK })
		slices.SortFunc(failed, func(a, b ledger.Call) int { return cmp.Compare(a.End, b.End) })
		firstLoss := slices.IndexFunc(failed, func(c ledger.Call) bool { return c.Code == codes.DataLoss })
		if firstLoss < 0 || failed[firstLoss].Start > failed[0].End { // must be among the first concurrent calls
			t.Errorf("%s: first DataLoss is failure %d, want it among the first calls", client.Name, firstLoss)
		}
		if last := failed[len(failed)-1].Code; last != codes.FailedPrecondition {
			t.Errorf("%s: last call failed with %v, want FailedPrecondition", client.Name, last)
		}
	}
	z := c.StartClient("z")
	z.Load(cluster.Steady)
	z.Await(20)
	c.Finish().FailedOnly(codes.DataLoss, codes.FailedPrecondition)
}

// No single hung etcd node blocks an election.
func TestEtcdNodeHangs(t *testing.T) {
	t.Parallel()
	c := cluster.NewOn(t, understudy.Stable, etcdproc.StartMembers(t, 3)...)
	c.StartReplicas("a", "b", "c")
	x := c.StartClient("x")
	x.Load(cluster.Steady)
	x.Await(20)
	for i, node := range c.Etcds {
		p := c.Primary()
		epoch := p.Epoch()
		node.Stop()
		at := p.Kill()
		c.AwaitPrimary(epoch)
		x.Await(20)
		took := c.Now() - at
		t.Logf("node %d hung: calls resumed %v after the primary was killed", i+1, took.Round(time.Millisecond))
		if took > 2*time.Second+slack {
			t.Errorf("node %d hung: failover took too long: %v", i+1, took)
		}
		node.Continue()
		p.Start()
		c.AwaitInSync("a", "b", "c")
	}
	c.Finish().NoneFailed()
}

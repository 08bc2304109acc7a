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

// unharmed fails the test unless the group has the replicas, their processes and incarnations, that
// it had, and the same one leads.
func wantGroupUnchanged(t *testing.T, c *cluster.Cluster, initial election.State) {
	t.Helper()
	current := c.Group()
	if current.Group != initial.Group || current.Epoch != initial.Epoch || current.Primary != initial.Primary ||
		!slices.Equal(current.InSync, initial.InSync) {
		t.Errorf("the group was %+v\nand is %+v", initial, current)
	}
}

// While etcd isn't the one that the group knows, calls are held up, nobody gives up anything, and
// every replica says so. When etcd is right again, all goes on: no call has failed, and none is
// lost.
func TestStaleEtcdBlocksCallsUntilRepaired(t *testing.T) {
	t.Parallel()
	for _, fault := range []struct {
		name string
		// prepare may change the group. make makes it wrong, and returns how it is put right.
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
			before := len(x.Calls())
			c.Sleep(200 * time.Millisecond)
			if n := len(x.Calls()) - before; n > 0 {
				t.Errorf("%d calls ended while etcd was wrong", n)
			}
			repair()
			x.Await(20)
			y.Await(20)
			r := c.Finish().NoneFailed()
			wantGroupUnchanged(t, c, initial)
			r.MaxLatency("while etcd was wrong", at, at+outage)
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
	c.Sleep(2 * time.Second) // the primary's lease expires
	x.Await(20)
	if got := c.Group().Epoch; got != epoch {
		t.Fatalf("etcd has epoch %d, want %d", got, epoch)
	}
	failOver()
	c.Finish().NoneFailed()
}

// A process that knows no group makes one in an etcd that was emptied. It has nothing to do with
// the group that was there: no call of that one's clients is executed by it, whose replicas and
// clients wait for their etcd, and go on with it.
func TestAnotherGroupInAnEmptyEtcd(t *testing.T) {
	t.Parallel()
	c, x, y := threeUnderLoad(t, understudy.Stable)
	initial := c.Group()
	newest := c.ReplaceEtcdData("")
	other := c.Replica("a").StartExtra("other", "replica", "-etcd", c.Etcd.Addr(), "-name", "d", "-level",
		c.Level().String())
	other.AwaitRole(replica.RolePrimary)
	c.Sleep(2 * time.Second)
	if n := other.Executed(); n > 0 {
		t.Errorf("%d calls of the group that was there were executed by another one", n)
	}
	other.Kill()
	c.ReplaceEtcdData(newest)
	x.Await(20)
	y.Await(20)
	c.Finish().NoneFailed()
	wantGroupUnchanged(t, c, initial)
}

// A group whose processes are all dead is begun anew by an operator's act only. Then its clients
// are told that what was stable is lost, and to dial again; whoever dials again is served.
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
	c.Sleep(4 * time.Second)                          // longer than the leases of the dead
	if now := c.Group(); now.Group != initial.Group { // one may have been elected before it died
		t.Fatalf("the group was %+v, and is %+v, and nobody has said so", initial, now)
	}
	b.Kill()
	b.ReplaceGroup(initial.Group.ID)
	c.AwaitInSync("b")
	for _, name := range []string{"a", "c"} {
		c.Replica(name).ReplaceGroup(initial.Group.ID) // which is no longer there
	}
	c.AwaitInSync("a", "b", "c")
	if now := c.Group(); now.Group == initial.Group {
		t.Fatalf("the group is still %x", now.Group.ID)
	}
	for _, client := range []*cluster.Client{x, y} {
		client.Load(cluster.Steady)
		client.AwaitFailed(20)
		client.Finish()
		failed := slices.DeleteFunc(client.Calls(), func(c ledger.Call) bool { return c.Code == codes.OK })
		slices.SortFunc(failed, func(a, b ledger.Call) int { return cmp.Compare(a.End, b.End) })
		firstLoss := slices.IndexFunc(failed, func(c ledger.Call) bool { return c.Code == codes.DataLoss })
		if firstLoss < 0 || failed[firstLoss].Start > failed[0].End { // one of those that began at once is told
			t.Errorf("%s isn't told at once that something is lost, but by failed call %d", client.Name, firstLoss)
		}
		if last := failed[len(failed)-1].Code; last != codes.FailedPrecondition {
			t.Errorf("%s's calls ended as %v in the end", client.Name, last)
		}
	}
	z := c.StartClient("z")
	z.Load(cluster.Steady)
	z.Await(20)
	c.Finish().FailedOnly(codes.DataLoss, codes.FailedPrecondition)
}

// An election doesn't wait for a node of etcd that hangs, whichever it is.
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
		t.Logf("node %d hangs: calls are answered %v after the primary's death", i+1, took.Round(time.Millisecond))
		if took > 2*time.Second+slack {
			t.Errorf("node %d hangs: calls are answered %v after the primary's death", i+1, took)
		}
		node.Continue()
		p.Start()
		c.AwaitInSync("a", "b", "c")
	}
	c.Finish().NoneFailed()
}

package scenario

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// stableName is the only seed of an addressPlan's clients.
const stableName = "production:1"

// survivesPowerCut makes a group keep its acknowledged writes through a power cut.
var survivesPowerCut = []understudytest.Option{
	understudytest.Journals(journal.Sync), understudytest.Level(understudy.Stable),
}

// An addressPlan connects clients to one of several deployments, whose replicas have the same
// addresses.
type addressPlan struct {
	mu       sync.Mutex
	owner    *rowGroup // of the replicas' addresses
	seed     *rowGroup // to which stableName leads; nil for none
	seedAddr string
}

func (p *addressPlan) set(owner, seed *rowGroup) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.owner = owner
	p.seed = seed
}

// lead makes stableName lead to the given address of a deployment.
func (p *addressPlan) lead(seed *rowGroup, addr string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.seed = seed
	p.seedAddr = addr
}

func (p *addressPlan) dial(ctx context.Context, addr string) (net.Conn, error) {
	p.mu.Lock()
	to := p.owner
	if addr == stableName {
		to = p.seed
		addr = p.seedAddr
	}
	p.mu.Unlock()

	if to == nil {
		return nil, errors.New("no route to host")
	}
	return to.Network().Dialer("seeded")(ctx, addr)
}

func (p *addressPlan) connect(t *testing.T) *grpc.ClientConn { return dialSeeded(t, p.dial) }

// dialSeeded returns a client whose only seed is stableName.
func dialSeeded(t *testing.T, dial func(context.Context, string) (net.Conn, error)) *grpc.ClientConn {
	options := interceptor.DialOptions(transport.WithSeeds(stableName), transport.WithClock(clock.Monotonic()),
		transport.WithLogger(verbose))
	conn, err := grpc.NewClient("replicated:///test", append(options, grpc.WithContextDialer(dial),
		grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	mustSucceed(t, err)
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// caller returns a client of g that uses the plan, directly or through the handler of another
// group, and the method that runs a script.
func (p *addressPlan) caller(t *testing.T, g *rowGroup, isNested bool) (_ *rowGroup, method string) {
	if !isNested {
		return g.withConn(p.connect(t)), rowsRun
	}

	callee, conn := withCallee(func() *grpc.ClientConn { return p.connect(t) })
	register := func(r grpc.ServiceRegistrar) { r.RegisterService(&relayDesc, &relay{conn()}) }
	front := newReflected(t, 1, register, understudytest.Name("front"), understudytest.Tables(rowTable), callee,
		understudytest.ReplicaOptions(replica.WithKey(relayRun, "oneofs...")))
	return &rowGroup{Cluster: front, t: t, conn: front.Dial("client")}, relayRun
}

// restoredCopy returns another deployment that has the state of g, and lists g as its predecessor.
func restoredCopy(t *testing.T, g *rowGroup) *rowGroup {
	snapshot, err := g.SaveSnapshot()
	mustSucceed(t, err)

	restored := newRowGroup(t, 0, survivesPowerCut...)
	mustSucceed(t, restored.RestoreSnapshot(restored.AddReplica(), snapshot)())
	restored.Start(restored.AddReplica())
	restored.AwaitInSync(2)
	restored.conn = restored.Dial("checker")
	return restored
}

func TestOnlyAConfiguredSeedAnnouncesAnotherGroup(t *testing.T) {
	for name, isNested := range map[string]bool{"direct": false, "nested": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				production := newRowGroup(t, 2, survivesPowerCut...)
				plan := &addressPlan{owner: production, seed: production, seedAddr: "replica0:1"}
				client, method := plan.caller(t, production, isNested)
				client.want(method, "k", "add:1", "1")
				staging := restoredCopy(t, production)

				// Staging has the addresses while production is down.
				plan.set(staging, nil)
				production.PowerCut(0, 1)
				time.Sleep(20 * time.Second)
				plan.set(production, production)
				production.Start(0)
				production.Start(1)
				time.Sleep(20 * time.Second)

				client.want(method, "k", "add:2", "12")
				staging.want(rowsGet, "k", "", "1")

				// The operator replaces production with the copy.
				plan.set(staging, staging)
				production.PowerCut(0, 1)
				time.Sleep(20 * time.Second)
				_, _ = client.call(time.Minute, method, "other", "") // may report the loss
				client.want(method, "k", "add:3", "13")
			})
		})
	}
}

// The seed has passed to a restored copy, while the client's own replicas still serve it.
func TestClientKeepsItsHealthyGroupBesideARestoredCopy(t *testing.T) {
	for name, tt := range map[string]struct{ outage, resets bool }{
		"outage of the store": {outage: true},
		"reset connections":   {resets: true},
		"both":                {outage: true, resets: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				production := newRowGroup(t, 2, survivesPowerCut...)
				plan := &addressPlan{owner: production, seed: production, seedAddr: "replica0:1"}
				client := production.withConn(plan.connect(t))
				client.want(rowsRun, "k", "add:1", "1")
				staging := restoredCopy(t, production)
				plan.set(production, staging)

				production.Store().SetDown(tt.outage)
				defer production.Store().SetDown(false)
				for range 10 {
					time.Sleep(3 * time.Second)
					if tt.resets {
						production.Network().Reset("seeded", "replica0")
						production.Network().Reset("seeded", "replica1")
					}
				}
				client.want(rowsRun, "k", "add:2", "12")
				staging.want(rowsGet, "k", "", "1")

				// The operator replaces production with the copy.
				plan.set(staging, staging)
				production.PowerCut(0, 1)
				time.Sleep(20 * time.Second)
				_, _ = client.call(time.Minute, rowsRun, "other", "") // may report the loss
				client.want(rowsRun, "k", "add:3", "13")
			})
		})
	}
}

// The record says that the group is down, but its in-sync replicas have only lost the store.
func TestClientKeepsItsUnregisteredReplicasBesideARestoredCopy(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		production := newRowGroup(t, 2, survivesPowerCut...)
		plan := &addressPlan{owner: production, seed: production, seedAddr: "replica0:1"}
		client := production.withConn(plan.connect(t))
		client.want(rowsRun, "k", "add:1", "1")
		staging := restoredCopy(t, production)

		// Only a joiner can tell the client that the registrations have expired.
		for i := range 2 {
			production.Link(i).Partition()
			defer production.Link(i).Heal()
		}
		joiner := production.AddReplica()
		production.Start(joiner)
		plan.lead(production, "replica2:1")
		resetOften(production, "replica0", "replica1")

		plan.lead(staging, "replica0:1")
		production.Kill(joiner)
		resetOften(production, "replica0", "replica1")
		client.want(rowsRun, "k", "add:2", "12")
		staging.want(rowsGet, "k", "", "1")
	})
}

// newShardedDeployment returns a service whose shards a and b own the keys of the same names.
func newShardedDeployment(t *testing.T) (g *rowGroup, a, b shard) {
	g = newRowGroup(t, 0, survivesPowerCut...)
	a = g.addShard("a")
	b = g.addShard("b")
	g.InitShards()
	a.TakeKeys("a")
	b.TakeKeys("b")
	g.conn = g.Dial("checker")
	return g, a, b
}

// The client knows no ID for the shard map, or for a shard that it has never called.
func TestReusedAddressSuppliesNoShard(t *testing.T) {
	for name, isNested := range map[string]bool{"direct": false, "nested": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				production, a, b := newShardedDeployment(t)
				staging, _, _ := newShardedDeployment(t)
				plan := &addressPlan{owner: production, seed: production, seedAddr: "a-replica0:1"}
				client, method := plan.caller(t, production, isNested)
				client.want(method, "a", "add:1", "1")

				plan.set(staging, nil)
				a.PowerCut(0, 1)
				b.PowerCut(0, 1)
				time.Sleep(20 * time.Second)
				_, _ = client.call(20*time.Second, method, "b", "")
				time.Sleep(20 * time.Second)

				// The stable name stays unreachable, so the client depends on what it has learned.
				plan.set(production, nil)
				for _, s := range []shard{a, b} {
					s.Start(0)
					s.Start(1)
				}
				time.Sleep(20 * time.Second)

				client.want(method, "a", "add:2", "12")
				client.want(method, "b", "add:1", "1")
				production.want(rowsGet, "b", "", "1")
				staging.want(rowsGet, "b", "", "")
			})
		})
	}
}

// The client cannot reach shard b for a while, so only the replicas of a show which deployment is
// its own.
func TestStoreOutageTakesNoShardFromARestoredCopy(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		production, _, b := newShardedDeployment(t)
		plan := &addressPlan{owner: production, seed: production, seedAddr: "a-replica0:1"}
		client := production.withConn(plan.connect(t))
		client.want(rowsRun, "a", "add:1", "1")
		client.want(rowsRun, "b", "add:1", "1")

		staging, _ := copyShard(t, b)
		plan.set(production, staging)

		production.Store().SetDown(true)
		defer production.Store().SetDown(false)
		production.Network().Reset("seeded", "a-replica0") // an open watch would not notice the outage
		production.Network().Reset("seeded", "a-replica1")
		partition(production.Cluster, "seeded", "b-replica0")
		partition(production.Cluster, "seeded", "b-replica1")
		time.Sleep(40 * time.Second)
		healLink(production.Cluster, "seeded", "b-replica0")
		healLink(production.Cluster, "seeded", "b-replica1")
		client.want(rowsRun, "b", "add:2", "12")
	})
}

// The client first calls shard b at a moment when it has no connection to a replica.
func TestFirstCallOfAShardTakesNoRecordFromARestoredCopy(t *testing.T) {
	for name, hasOutage := range map[string]bool{"reset connections": false, "outage of the store too": true} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				production, _, b := newShardedDeployment(t)
				plan := &addressPlan{owner: production, seed: production, seedAddr: "a-replica0:1"}
				client := production.withConn(plan.connect(t))
				client.want(rowsRun, "a", "add:1", "1")
				production.want(rowsRun, "b", "add:1", "1")
				time.Sleep(10 * time.Second)

				staging, copyOfB := copyShard(t, b)
				copyOfB.adoptAll()
				plan.set(production, staging)

				production.Store().SetDown(hasOutage)
				defer production.Store().SetDown(false)
				production.Network().Reset("seeded", "a-replica0")
				production.Network().Reset("seeded", "a-replica1")
				client.want(rowsRun, "b", "add:2", "12")
				staging.want(rowsGet, "b", "", "1")
			})
		})
	}
}

// A replica of shard a has lost the store, and keeps answering with the former record of b.
func TestSeedAnnouncesARestoredShardBesideACutOffReplica(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		g, a, b := newShardedDeployment(t)
		plan := &addressPlan{owner: g, seed: g, seedAddr: "a-replica0:1"}
		client := g.withConn(plan.connect(t))
		client.want(rowsRun, "a", "add:1", "1")
		client.want(rowsRun, "b", "add:1", "1")
		restore := b.save()

		a.Link(1).Partition()
		defer a.Link(1).Heal()
		g.Network().Reset("seeded", "a-replica1") // an open watch would not notice the partition
		restore()
		b.adoptAll()
		time.Sleep(30 * time.Second)
		_, _ = client.call(time.Minute, rowsGet, "b", "") // may report the loss
		client.want(rowsRun, "b", "add:2", "12")
	})
}

// copyShard returns another deployment, whose shard b has the state of the given one and lists it
// as its predecessor.
func copyShard(t *testing.T, b shard) (staging *rowGroup, copyOfB shard) {
	staging, _, copyOfB = newShardedDeployment(t)
	file, err := saveSnapshot(t, b.Cluster, false)
	mustSucceed(t, err)
	copyOfB.restartEmpty()
	mustSucceed(t, restoreSnapshot(t, copyOfB.Cluster, file))
	return staging, copyOfB
}

// resetOften resets the connections between the client of an addressPlan and the hosts for 46 s.
func resetOften(g *rowGroup, hosts ...string) {
	for range 20 {
		time.Sleep(2300 * time.Millisecond)
		for _, host := range hosts {
			g.Network().Reset("seeded", host)
		}
	}
}

// The empty replicas of shard b answer too, but only those of a show which deployment is the
// client's own.
func TestShardThatIsDownIsNotTakenFromAnotherDeployment(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		production, _, b := newShardedDeployment(t)
		plan := &addressPlan{owner: production, seed: production, seedAddr: "a-replica0:1"}
		client := production.withConn(plan.connect(t))
		client.want(rowsRun, "a", "add:1", "1")
		client.want(rowsRun, "b", "add:1", "1")
		staging, _ := copyShard(t, b)

		restore := b.save()
		b.restartEmpty()
		time.Sleep(10 * time.Second)
		plan.set(production, staging)
		production.Store().SetDown(true) // the client asks its seed only while the records are cached
		resetOften(production, "a-replica0", "a-replica1", "b-replica0", "b-replica1")
		production.Store().SetDown(false)

		// A client that has followed the copy would report the loss of its write instead.
		time.Sleep(time.Second)
		if _, err := client.call(time.Second, rowsGet, "b", ""); !strings.Contains(fmt.Sprint(err), "group is down") {
			t.Errorf("a read of b returned %v, want that its group is down", err)
		}

		plan.set(production, production)
		restore()
		b.adoptAll()
		time.Sleep(30 * time.Second)
		_, _ = client.call(time.Minute, rowsGet, "b", "") // may report the loss
		client.want(rowsRun, "b", "add:2", "12")
		production.withConn(plan.connect(t)).want(rowsGet, "b", "", "12")
	})
}

// The client cannot reach shard b for a while. The replicas of shard a are empty, but still supply
// the record which shows that b serves.
func TestShardThatIsDownKeepsAHealthyOneFromARestoredCopy(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		production, a, b := newShardedDeployment(t)
		plan := &addressPlan{owner: production, seed: production, seedAddr: "a-replica0:1"}
		client := production.withConn(plan.connect(t))
		client.want(rowsRun, "a", "add:1", "1")
		client.want(rowsRun, "b", "add:1", "1")
		staging, _ := copyShard(t, b)

		a.restartEmpty()
		time.Sleep(10 * time.Second)
		partition(production.Cluster, "seeded", "b-replica0")
		partition(production.Cluster, "seeded", "b-replica1")
		time.Sleep(30 * time.Second)
		plan.set(production, staging)
		production.Store().SetDown(true)
		resetOften(production, "a-replica0", "a-replica1")
		production.Store().SetDown(false)

		healLink(production.Cluster, "seeded", "b-replica0")
		healLink(production.Cluster, "seeded", "b-replica1")
		client.want(rowsRun, "b", "add:2", "12")
	})
}

package scenario

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/metadata"

	journals "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// replicaOptions holds the options of each host's next start.
type replicaOptions map[string][]replica.Option

func (o replicaOptions) option() understudytest.Option {
	return understudytest.EachReplica(func(host string) []replica.Option { return o[host] })
}

// Otherwise a rolling restart without the option would yield a production group that any
// development replica may discard.
func TestProductionReplicaRefusesDevelopmentGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 1, registerLedger, replicaOptions{"replica0": {replica.WithDevelopment()}}.option())
		c.Start(c.AddReplica())
		time.Sleep(time.Second)
		if inSync := c.View().InSync; len(inSync) != 1 {
			t.Fatalf("in sync: %v, want only the development replica", inSync)
		}
		wantOutcome(t, c.AwaitExit(1), "WithDevelopment")
	})
}

func TestDevelopmentReplicaRefusesProductionGroup(t *testing.T) {
	for _, durability := range []journals.Durability{journals.InMemory, journals.Sync} {
		for state, stopped := range map[string][]int{"running": nil, "down": {0, 1}} {
			t.Run(durability.String()+"/"+state, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					noDisk := replica.WithJournal(new(journals.Memory))
					c := newReflected(t, 2, registerLedger, understudytest.Journals(durability),
						replicaOptions{"replica2": {replica.WithDevelopment(), noDisk}}.option())
					c.PowerCut(stopped...)
					time.Sleep(10 * time.Second)

					c.Start(c.AddReplica())
					time.Sleep(time.Second)
					if _, isRegistered := c.View().Replica("replica2"); isRegistered {
						t.Fatal("the development replica is registered in the production group")
					}
					wantOutcome(t, c.AwaitExit(2), "WithDevelopment")
				})
			})
		}
	}
}

func TestDevelopmentReplicaCreatesNoSecondGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackTest(t, replicaOptions{"replica3": {replica.WithDevelopment()}}.option())
		c.loseStore()
		c.Start(c.AddReplica())
		time.Sleep(time.Second)
		c.wantReattach(0, "")
		wantOutcome(t, c.AwaitExit(3), "WithDevelopment")
	})
}

func TestGroupSurvivesSecondGroupInEmptiedStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackTest(t)
		conn := c.Dial("client")
		c.wantAdd(conn, 1)
		for i := range 3 {
			c.Link(i).Partition()
		}
		c.loseStore()
		c.Start(c.AddReplica())
		time.Sleep(time.Second)
		for i := range 3 {
			c.Link(i).Heal()
		}
		time.Sleep(5 * time.Second)
		c.wantAdd(conn, 2)
		c.wantReattach(0, "another group")
		c.Kill(3)
		c.loseStore()
		c.wantReattach(0, "")
		c.Kill(0)
		time.Sleep(5 * time.Second)
		c.wantAdd(conn, 3)
		c.wantAdd(c.Dial("new"), 4)
	})
}

func TestReplicaThatMissedRestoreKeepsJournal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackTest(t, understudytest.Journals(journals.Sync))
		file, err := saveSnapshot(t, c.Cluster, false)
		wantOutcome(t, err, "")
		c.wantAdd(c.Dial("client"), 1)
		c.Link(2).Partition()
		c.PowerCut(0, 1)
		heal := c.isolate(2, "replica0")
		c.LoseDisk(0)
		time.Sleep(3 * time.Second)
		old := c.Store().Backup()
		c.Start(0)
		time.Sleep(time.Second)
		wantOutcome(t, restoreSnapshot(t, c.Cluster, file), "")
		heal()
		if err := c.AwaitExit(2); !errors.As(err, new(*journals.OwnerError)) {
			t.Fatalf("Serve = %v, want an OwnerError", err)
		}
		c.Kill(0)
		c.Store().Restore(old)
		c.Start(2)
		time.Sleep(10 * time.Second)
		c.wantAdd(c.Dial("new"), 2)
	})
}

func TestNeverPrimaryAfterPowerCut(t *testing.T) {
	for _, disks := range []journals.Durability{journals.Sync, journals.Async} {
		synctest.Test(t, func(t *testing.T) {
			options := replicaOptions{}
			c := newRollbackTest(t, understudytest.Journals(disks), options.option())
			c.wantAdd(c.Dial("client"), 1)
			time.Sleep(2 * time.Second)
			c.PowerCut(0, 1, 2)
			options["replica0"] = []replica.Option{replica.WithNeverPrimary()}
			for i := range 3 {
				c.Start(i)
				time.Sleep(3 * time.Second)
			}
			c.wantAdd(c.Dial("new"), 2)
			if c.Primary() == 0 {
				t.Errorf("%v: the marked replica is the primary", disks)
			}
		})
	}
}

func TestSnapshotRestoreKeepsIdempotencyKeys(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackTest(t, understudytest.ReplicaOptions(replica.WithStockClients(),
			replica.WithPrincipal(replica.Anonymous)))
		wantAdd := func(key string, want int) {
			t.Helper()
			ctx := metadata.AppendToOutgoingContext(t.Context(), "idempotency-key", key)
			if got, err := add(ctx, c.DialStock("client", []int{0}), key); err != nil || int(got) != want {
				t.Fatalf("add with key %q = %d, %v; want %d", key, got, err, want)
			}
		}
		wantAdd("saved", 1)
		file, err := saveSnapshot(t, c.Cluster, false)
		wantOutcome(t, err, "")
		wantAdd("lost", 2)
		for i := range 3 {
			c.Kill(i)
		}
		time.Sleep(3 * time.Second)
		c.Start(0)
		time.Sleep(time.Second)
		wantOutcome(t, restoreSnapshot(t, c.Cluster, file), "")
		wantAdd("saved", 1)
		wantAdd("new", 2)
		wantAdd("lost", 3)
	})
}

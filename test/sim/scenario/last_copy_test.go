package scenario

import (
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/election"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// The last backup is evicted for a short silence, and is about to rejoin when the primary stops.
func TestStopWaitsForEvictedBackup(t *testing.T) {
	for _, storeOutage := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			c := newRollbackTest(t)
			c.Kill(2)
			c.AwaitInSync(2)
			conn := c.Dial("client")
			c.wantAdd(conn, 1)
			c.Link(1).Partition()
			c.Network().Partition(simnet.Link{From: "replica1", To: "replica0"})
			c.AwaitInSync(1)
			c.Store().SetDown(storeOutage)
			time.AfterFunc(1500*time.Millisecond, func() {
				c.Store().SetDown(false)
				c.Link(1).Heal()
				healLink(c.Cluster, "replica0", "replica1")
			})
			if err := c.Replica(0).Stop(t.Context()); err != nil {
				t.Fatalf("store outage %v: Stop = %v", storeOutage, err)
			}
			c.wantAdd(conn, 2)
		})
	}
}

// A lone primary serves without a registration. If it lost its name, it would exit with the state.
func TestDuplicateDoesNotDisplaceUnregisteredLonePrimary(t *testing.T) {
	runDrill(t, 1, func(t *testing.T, d drill) {
		d.Link(0).Partition()
		time.Sleep(3 * time.Second)
		d.Start(d.AddReplica())
		time.Sleep(time.Second)
		if taken := d.View().Replicas; len(taken) > 0 {
			d.finish()
			t.Fatalf("the duplicate has registered: %v", taken)
		}
		if err := d.AwaitExit(1); !errors.As(err, new(*election.NameTakenError)) {
			t.Errorf("Serve = %v, want a NameTakenError", err)
		}
		d.Link(0).Heal()
		d.wantUndisturbed(100 * time.Millisecond)
	}, understudytest.ReplicaOptions(replica.WithName("replica0")))
}

// A duplicate that cannot reach the holder of its name registers once that registration expires.
// The holder is in sync, so it takes the name back. Only the duplicate exits.
func TestInSyncReplicaReclaimsItsName(t *testing.T) {
	for _, tt := range []struct {
		name             string
		replicas, holder int
	}{{"only replica", 1, 0}, {"primary", 3, 0}, {"backup", 3, 1}} {
		t.Run(tt.name, func(t *testing.T) {
			runDrill(t, tt.replicas, func(t *testing.T, d drill) {
				holder := d.before.InSync[tt.holder]
				d.Link(tt.holder).Partition()
				time.Sleep(3 * time.Second)
				duplicate := election.Replica{Member: election.Member{Name: holder.Name, Incarnation: 1},
					Addr: "duplicate:1", PeerAddr: "duplicate:2"}
				reg, err := d.Store().Client(d.Group()).Register(t.Context(), duplicate, election.Member{})
				if err != nil {
					t.Fatal(err)
				}
				defer reg.Close(t.Context())
				d.Link(tt.holder).Heal()
				d.wantUndisturbed(time.Second)
				if r, _ := d.View().Replica(holder.Name); r.Member != holder {
					t.Errorf("%v holds the name, want %v", r.Member, holder)
				}
			})
		})
	}
}

// A replica that is not in sync gives up its name, and waits while the new holder may be alive.
func TestEvictedReplicaWaitsForItsName(t *testing.T) {
	runDrill(t, 3, func(t *testing.T, d drill) {
		defer d.finish()
		d.Network().Partition(simnet.Link{From: "replica1", To: "replica0"})
		d.AwaitInSync(2)
		duplicate := election.Replica{Member: election.Member{Name: "replica1", Incarnation: 1},
			Addr: "duplicate:1", PeerAddr: "duplicate:2"}
		d.Link(1).Partition()
		time.Sleep(3 * time.Second)
		reg, err := d.Store().Client(d.Group()).Register(t.Context(), duplicate, election.Member{})
		if err != nil {
			t.Fatal(err)
		}
		d.Link(1).Heal()
		time.Sleep(5 * time.Second)
		if err := reg.Err(); err != nil {
			t.Errorf("the duplicate has lost the name: %v", err)
		}
		_ = reg.Close(t.Context())
		healLink(d.Cluster, "replica0", "replica1")
		d.AwaitInSync(3)
	})
}

// A rollout that waits for readiness cannot get past its first replica.
func TestRolloutStallsDuringStoreOutage(t *testing.T) {
	for first := range 2 {
		synctest.Test(t, func(t *testing.T) {
			c := newRollbackTest(t)
			conn := c.Dial("client")
			c.wantAdd(conn, 1)
			c.Store().SetDown(true)
			time.Sleep(2 * time.Second)
			if err := errors.Join(c.Replica(first).Stop(t.Context()), c.AwaitExit(first)); err != nil {
				t.Fatal(err)
			}
			c.Start(first)
			time.Sleep(5 * time.Second)
			if c.Replica(first).Status().NotReadyReason == "" {
				t.Error("the restarted replica is ready without the store")
			}
			c.Store().SetDown(false)
			c.wantAdd(conn, 2)
		})
	}
}

// An election would remove the primary from the in-sync set, and the winner would then exit with
// the only eligible copy of the state.
func TestStoppingBackupDoesNotCampaign(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDeployment(t, 2, disks.InMemory, replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous),
			replica.WithDrainDelay(3*time.Second))
		d.add(0, "Ann")
		time.AfterFunc(100*time.Millisecond, func() {
			d.Link(0).Partition()
			d.Network().Pause("replica0")
		})
		d.stop(1)
		if got := d.View().Primary.Name; got != "replica0" {
			t.Errorf("the primary is %s, want replica0", got)
		}
		d.Link(0).Heal()
		d.Network().Resume("replica0")
		d.start(release1, 1)
		d.wantGuests("Ann")
	})
}

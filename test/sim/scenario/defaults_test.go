package scenario

import (
	"context"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// newDefaultGroup starts a group without a level or a floor, and makes one write.
func newDefaultGroup(t *testing.T, n int, opts ...understudytest.Option) floorGroup {
	t.Helper()
	c := understudytest.New(t, n, registerCounter, opts...)
	g := floorGroup{c, t, c.Dial("client")}
	g.wantCode(g.write(), codes.OK)
	return g
}

// The floor is in the record, so it also binds a primary that has never had two backups.
func TestDefaultFloorIsTwoOnceThreeReplicasWereInSync(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newDefaultGroup(t, 2)
		g.Kill(1)
		g.AwaitInSync(1)
		g.wantCode(g.write(), codes.OK)

		g.Start(1)
		g.Start(g.AddReplica())
		g.AwaitInSync(3)
		g.Kill(0)
		primary := g.Primary()
		g.wantCode(g.write(), codes.OK)
		g.Kill(3 - primary)
		g.AwaitInSync(1)
		g.wantCode(g.write(), codes.Unavailable)
		g.Start(0)
		g.wantWrites(2, 3)
	})
}

// frozenWatch delivers no view with a floor.
type frozenWatch struct{ election.Election }

func (w frozenWatch) Watch(ctx context.Context) <-chan election.State {
	views := make(chan election.State)
	go func() {
		defer close(views)
		for view := range w.Election.Watch(ctx) {
			if view.Group.MinInSync != 0 {
				continue
			}
			select {
			case views <- view:
			case <-ctx.Done():
			}
		}
	}()
	return views
}

func TestDefaultFloorDoesNotDependOnWatch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		freeze := understudytest.WrapElection(func(host string, e election.Election) election.Election {
			if host != "replica0" {
				return e
			}
			return frozenWatch{e}
		})
		g := newDefaultGroup(t, 2, freeze)
		g.Start(g.AddReplica())
		g.AwaitInSync(3)
		g.Kill(1)
		g.Kill(2)
		time.Sleep(5 * time.Second)
		if inSync := g.View().InSync; len(inSync) < 2 {
			t.Errorf("in-sync set = %v, want a retained member", inSync)
		}
		g.wantCode(g.write(), codes.Unavailable)
	})
}

func TestOnlyOperatorLowersFloor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var log logRecorder
		options := replicaOptions{}
		g := newDefaultGroup(t, 3, log.option(), options.option(), understudytest.Journals(disks.Sync))
		resume := g.stall(1, 2)
		pending := g.write()
		g.wantPending(pending)
		g.Kill(1)
		g.Kill(2)
		resume()
		g.SetMinInSync(1)
		g.wantCode(pending, codes.OK)

		options["replica1"] = []replica.Option{replica.WithMinInSync(2)}
		g.Start(1)
		g.Start(2)
		g.wantWrites(3, 2)
		log.want(t, "using the group's setting", "setting=min-in-sync group_value=1 configured=2")
		if floor := g.View().Group.Floor(); floor != 1 {
			t.Errorf("floor = %d after the replicas returned, want the operator's 1", floor)
		}
	})
}

// After a power failure, one disk suffices only with an operator's consent.
func TestLoweredFloorLetsOneReplicaRecover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newDefaultGroup(t, 3, understudytest.Journals(disks.Sync))
		for i := range 3 {
			g.Kill(i)
		}
		g.Start(1)
		time.Sleep(20 * time.Second)
		if role := g.Replica(1).Status().Role; role == replica.RolePrimary {
			t.Fatal("one replica recovered alone below the floor")
		}
		if err := g.Link(1).Configure(t.Context(), g.View(), record.MinInSync(1)); err != nil {
			t.Fatal(err)
		}
		g.wantWrites(1, 1)
	})
}

func TestStopReportsThatARetainedMemberMayHaveTheState(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newDefaultGroup(t, 3)
		resume := g.stall(1, 2)
		time.Sleep(5 * time.Second)
		wantOutcome(t, g.Replica(0).Stop(t.Context()), "unless an unreachable member is still running")
		resume()
		g.wantWrites(2, 1)
	})
}

func TestGroupReportsItsRisks(t *testing.T) {
	for name, tt := range map[string]struct {
		replicas   int
		durability disks.Durability
		want       []string
	}{
		"safe":      {2, disks.Sync, nil},
		"one copy":  {1, disks.Sync, []string{"runs with one copy"}},
		"in memory": {2, disks.InMemory, []string{"runs without disks"}},
		"both":      {1, disks.InMemory, []string{"runs without disks", "runs with one copy"}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var log logRecorder
				g := newDefaultGroup(t, tt.replicas, log.option(), understudytest.Journals(tt.durability))
				time.Sleep(25 * time.Second)
				if risks := g.Replica(0).Status().Risks; !slices.EqualFunc(risks, tt.want, strings.Contains) {
					t.Errorf("Risks = %q, want %q", risks, tt.want)
				}
				if lines := log.lines("group runs with"); !slices.EqualFunc(lines, tt.want, strings.Contains) {
					t.Errorf("logged %q, want each of %q once", lines, tt.want)
				}
			})
		})
	}
}

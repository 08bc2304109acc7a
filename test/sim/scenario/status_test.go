package scenario

import (
	"context"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// A stopped backup departs, unless MinInSync retains it. A stopped primary hands over.
func TestRollingRestartRecordsNoEviction(t *testing.T) {
	for name, tc := range map[string]struct {
		replicas, minInSync int
		option              understudytest.Option
	}{
		"three replicas":              {3, 2, passive(0)},
		"three replicas with disks":   {3, 2, understudytest.Journals(disks.Sync)},
		"two replicas with disks":     {2, 1, understudytest.Journals(disks.Sync)},
		"retained members":            {3, 3, passive(0)},
		"retained members with disks": {3, 3, understudytest.Journals(disks.Sync)},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, tc.replicas, registerLedger, understudytest.Logger(verbose), tc.option,
					understudytest.ReplicaOptions(replica.WithMinInSync(tc.minInSync)))
				for i := tc.replicas - 1; i >= 0; i-- {
					c.Stop(i)
					time.Sleep(2 * time.Second)
					c.Start(i)
					c.AwaitInSync(tc.replicas)
					time.Sleep(2 * time.Second)
					if n := c.Replica(c.Primary()).Stats().Evictions; n != 0 {
						t.Errorf("after the restart of replica %d, the primary has counted %d evictions", i, n)
					}
				}
				events := c.Replica(c.Primary()).Status().Events
				kinds := map[replica.EventKind]int{}
				for _, e := range events {
					kinds[e.Kind]++
				}
				if kinds[replica.EventEviction]+kinds[replica.EventFailover] > 0 {
					t.Errorf("got the events %+v, want neither evictions nor failovers", events)
				}
				if tc.replicas > tc.minInSync && kinds[replica.EventDeparture] != tc.replicas-1 {
					t.Errorf("got the events %+v, want a departure of each backup", events)
				}
			})
		})
	}
}

// openEachKind opens an ordered and a read-only stream on a library client's connection, and on a
// stock client's connection to a backup. It reads only their first messages.
func (g *shareGroup) openEachKind(ctx context.Context) {
	g.t.Helper()
	for i, conn := range []*grpc.ClientConn{g.Dial("app", smallWindow), g.DialStock("app", []int{1}, smallWindow)} {
		for _, method := range []string{shareFollow, shareRead} {
			if _, err := g.open(ctx, conn, method, fmt.Sprint(i)); err != nil {
				g.t.Fatal(err)
			}
		}
	}
	time.Sleep(time.Second)
}

func TestStatusCountsOpenStreams(t *testing.T) {
	withShares(t, func(g *shareGroup) {
		ctx, cancel := context.WithCancel(g.noisy)
		defer cancel()
		g.openEachKind(ctx)
		primary := g.Replica(0).Status().Streams
		backup := g.Replica(1).Status().Streams
		if primary != 4 || backup != 0 {
			t.Errorf("the primary reports %d streams and the backup %d, want 4 and 0", primary, backup)
		}
		cancel()
		time.Sleep(5 * time.Second)
		if n := g.Replica(0).Status().Streams; n != 0 {
			t.Errorf("the primary reports %d streams after all have ended", n)
		}
	})
}

func TestHeaviestUsersAreNamedByPrincipal(t *testing.T) {
	withShares(t, func(g *shareGroup) {
		g.openEachKind(g.noisy)
		users := g.Replica(0).Status().HeaviestUsers
		var got []string
		for _, u := range users {
			got = append(got, u.Kind+" "+u.Name)
		}
		want := []string{"principal noisy", "host replica1"} // the backup pays for its forwarding session
		if !slices.Equal(got, want) {
			t.Errorf("the heaviest users are %+v, want %q", users, want)
		}
	})
}

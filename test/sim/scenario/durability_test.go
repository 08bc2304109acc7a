package scenario

import (
	"errors"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

// restartWith stops replica i gracefully, and starts it with an empty disk.
func (g *diskGroup) restartWith(i int, d disks.Durability) {
	_ = g.Replica(i).Stop(g.t.Context())
	g.Kill(i)
	g.replaceDisk(i, d)
	g.Start(i)
	time.Sleep(5 * time.Second)
}

// cutPower restarts all replicas after a power failure.
func (g *diskGroup) cutPower(restarted ...int) {
	for i := range 3 {
		g.Network().Kill(fmt.Sprint("replica", i))
		if d := g.disk(i); d != nil {
			d.CutPower()
		}
	}
	for i := range 3 {
		g.Kill(i)
	}
	time.Sleep(3 * time.Second)
	for _, i := range restarted {
		g.Start(i)
	}
	time.Sleep(time.Second)
}

func TestRollingRestartRaisesDurability(t *testing.T) {
	for _, tc := range []struct{ from, to disks.Durability }{
		{disks.InMemory, disks.Sync}, {disks.InMemory, disks.Async}, {disks.Async, disks.Sync},
	} {
		for _, floor := range []int{1, 2} {
			t.Run(fmt.Sprint(tc, floor), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					g := newDiskGroup(t, tc.from, replica.WithMinInSync(floor))
					conn := g.Dial("client")
					before := g.View().Group.Durability
					for i := range 3 {
						g.wantAdd(conn, i+1)
						if got := g.View().Group.Durability; got != before {
							t.Fatalf("the record has durability %q after %d of 3 restarts", got, i)
						}
						g.restartWith(i, tc.to)
						g.AwaitInSync(3)
					}
					if got := g.View().Group.Durability; got != tc.to.String() {
						t.Fatalf("the record has durability %q, want %v", got, tc.to)
					}
					g.cutPower(0, 1, 2)
					g.wantAdd(conn, 4)
					g.AwaitInSync(3)
					g.restartWith(2, tc.from)
					if err := g.AwaitExit(2); !errors.As(err, new(*replica.IncompatibleError)) {
						t.Errorf("Serve with the former durability returned %v, want an IncompatibleError", err)
					}
				})
			})
		}
	}
}

// A synced journal suffices for a recovery only once the record promises one on every replica.
func TestRecoveryDuringARaiseOfDurabilityWaitsForAllReplicas(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newDiskGroup(t, disks.Async)
		conn := g.Dial("client")
		g.restartWith(2, disks.Sync)
		g.AwaitInSync(3)
		g.wantAdd(conn, 1)
		g.cutPower(2)
		time.Sleep(30 * time.Second)
		if reason := g.Replica(2).Status().NotReadyReason; !strings.Contains(reason, "journals may be newer") {
			t.Errorf("the replica reports %q, want it to wait for its peers", reason)
		}
		g.Start(0)
		g.Start(1)
		g.wantAdd(conn, 2)
	})
}

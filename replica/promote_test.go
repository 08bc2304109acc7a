package replica_test

import (
	"context"
	"strings"
	"testing"
	"time"

	disks "github.com/understudy-rpc/understudy/journal"
)

func (g *wallets) promote(i int, force bool) error {
	ctx, cancel := context.WithTimeout(g.t.Context(), 20*time.Second)
	defer cancel()
	return g.Replica(i).Promote(ctx, force)
}

// Both backups diverge, and the primary fails before they can resync from its snapshot.
func TestQuarantinedBackupCanBePromotedAfterPrimaryFails(t *testing.T) {
	for _, d := range []disks.Durability{disks.InMemory, disks.Async, disks.Sync} {
		t.Run(d.String(), func(t *testing.T) {
			withWallets(t, 3, d, func(t *testing.T, g *wallets) {
				g.SetMinInSync(1)
				if g.promote(1, true) == nil {
					t.Fatal("promoted a replica that is not quarantined")
				}
				g.wallet(0).noSnapshot.Store(true)
				g.wallet(1).balance.Store(100)
				g.wallet(2).balance.Store(200)
				g.add(1, 1)
				time.Sleep(time.Second)
				g.add(1, 2)
				g.wantLog("no backup that can take over", "replica1 is quarantined")
				if g.promote(1, false) == nil {
					t.Fatal("promoted a replica although the primary serves")
				}
				g.Kill(0)
				time.Sleep(5 * time.Second)
				g.wantReady(2, false)
				if q := g.Replica(1).Status().Quarantine; !strings.Contains(q, `entry 2, method "/test.Wallet/Add"`) {
					t.Errorf("Quarantine = %q, want it to name entry 2 and method Add", q)
				}
				if err := g.promote(1, false); err != nil {
					t.Fatal(err)
				}
				g.add(1, 103)
				time.Sleep(time.Second)
				g.wantReady(2, true)
				if d == disks.Sync {
					g.PowerCut(1, 2)
					g.Start(1)
				} else {
					g.Kill(1)
				}
				g.add(1, 104)
			})
		})
	}
}

func TestForcedPromotionRollsOutChangedRelease(t *testing.T) {
	withWallets(t, 3, disks.InMemory, func(t *testing.T, g *wallets) {
		g.deploy(1, 1)
		g.deploy(2, 1)
		g.add(10, 10)
		time.Sleep(time.Second)
		if err := g.promote(1, true); err != nil {
			t.Fatal(err)
		}
		g.add(10, 19)
		time.Sleep(time.Second)
		g.wantReady(0, false) // the old release now differs from the primary, so it is quarantined
		g.wantReady(1, true)
		g.wantReady(2, true)
	})
}

func TestStoppingPrimaryWaitsForResync(t *testing.T) {
	withWallets(t, 2, disks.InMemory, func(t *testing.T, g *wallets) {
		g.wallet(0).noSnapshot.Store(true)
		g.wallet(1).balance.Store(100)
		g.add(1, 1)
		time.Sleep(time.Second)
		g.wallet(0).noSnapshot.Store(false)
		if err := g.Replica(0).Stop(t.Context()); err != nil {
			t.Fatal(err)
		}
		g.add(1, 2)
	})
}

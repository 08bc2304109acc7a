package replica_test

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

// The last in-sync replica waits for a slow state transfer, but a hung joiner cannot block
// shutdown.
func TestLastReplicaWaitsForSlowJoiner(t *testing.T) {
	t.Parallel()
	for restore, joins := range map[time.Duration]bool{40 * time.Second: true, 6 * time.Minute: false} {
		synctest.Test(t, func(t *testing.T) {
			t.Cleanup(func() { time.Sleep(restore) }) // let an abandoned Restore return
			p := newTestEnv(t)
			first, ended := p.start("a", &recorder{})
			waitFor(t, "primary", func() bool { return inSync(first) })
			joiner, _ := p.start("b", &delayedRestore{delay: restore})
			time.Sleep(time.Second)
			start := time.Now()
			p.servers[first].GracefulStop()
			if err := <-ended; err != nil || time.Since(start) > min(restore, 5*time.Minute)+15*time.Second {
				t.Errorf("Serve returned %v after %v, want nil once the join has ended", err, time.Since(start))
			}
			time.Sleep(time.Second)
			if role := joiner.Status().Role; (role == replica.RolePrimary) != joins {
				t.Errorf("Restore took %v: joiner's role = %v, want primary only if Restore is short", restore, role)
			}
		})
	}
}

func TestStopWaitsForResyncWithinDeadline(t *testing.T) {
	withWallets(t, 2, disks.InMemory, func(t *testing.T, g *wallets) {
		primary := g.wallet(0)
		primary.noSnapshot.Store(true)
		g.wallet(1).balance.Store(-100)
		g.add(1, 1)
		time.Sleep(2 * time.Second)
		time.AfterFunc(12*time.Second, func() { primary.noSnapshot.Store(false) })
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()
		if err := g.Replica(0).Stop(ctx); err != nil {
			t.Fatal(err)
		}
		g.add(1, 2)
	})
}

package scenario

import (
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/replica"
)

// The second release deletes from the old table in every call, and the third does not have it.
func TestMigrationLetsTheNextReleaseDropTheTableUnderLoad(t *testing.T) {
	withWallets(t, func(t *testing.T, g *wallets) {
		deployOK(t, g.Cluster, g.v(2, nil))
		g.checkConverted(walletRows)
		deployOK(t, g.Cluster, g.v(3, nil), (g.Primary()+1)%3)
		g.want("Add", "key1", 200)
		checkNoMismatch(t, g.Cluster)
	})
}

// wantPromptAdds adds to a new key for a while, and checks that no call waits for long.
func (g *wallets) wantPromptAdds(key string) {
	g.t.Helper()
	for i := range int64(20) {
		began := time.Now()
		g.want("Add", key, 100*(i+1))
		if time.Since(began) > time.Second {
			g.t.Errorf("call %d took %v", i, time.Since(began))
			return
		}
		time.Sleep(time.Second)
	}
}

func TestMigrationDoesNotStallCallsBehindASlowOne(t *testing.T) {
	withWallets(t, func(t *testing.T, g *wallets) {
		deployOK(t, g.Cluster, g.v(2, nil), 1)
		mustSucceed(t, g.Replica(0).Handover(t.Context(), "replica1"))
		deployOK(t, g.Cluster, g.v(2, nil), 0)
		var calls sync.WaitGroup
		calls.Go(func() { g.want("Hold", "late", 100) })
		time.Sleep(time.Second)
		deployOK(t, g.Cluster, g.v(2, nil), 2)
		g.wantPromptAdds("other")
		if m := g.Replica(g.Primary()).Status().Migrations[0]; !strings.Contains(m.Blocked, "/test.Wallet/Hold") {
			t.Errorf("got %+v, want it to name the slow call", m)
		}
		close(g.released)
		calls.Wait()
		g.checkConverted(walletRows + 21)
	})
}

func TestMigrationWithASlowFunctionHoldsItsKeysBriefly(t *testing.T) {
	withWallets(t, func(t *testing.T, g *wallets) {
		deployOK(t, g.Cluster, g.v(2, func(string) error { time.Sleep(40 * time.Millisecond); return nil }))
		awaitMigration(t, g.Cluster, 0, isMidway)
		g.wantPromptAdds("shared/new")
		g.checkConverted(walletRows + 20)
	})
}

func TestMigrationAbandonsAFunctionThatHangs(t *testing.T) {
	withWallets(t, func(t *testing.T, g *wallets) {
		defer close(g.released)
		deployOK(t, g.Cluster, g.v(2, func(key string) error {
			if key == "key1" {
				<-g.released
			}
			return nil
		}))
		awaitMigration(t, g.Cluster, 0, func(m replica.MigrationStatus) bool {
			return strings.HasPrefix(m.Blocked, `table "dollars" row "key1": the function has not returned`)
		})
		g.want("Add", "key1", 200)
	})
}

func TestMigrationFunctionNeverRunsOnTheLastCopy(t *testing.T) {
	withWallets(t, func(t *testing.T, g *wallets) {
		entered := make(chan struct{}, 100)
		died := make(chan struct{})
		defer close(died)
		deployOK(t, g.Cluster, g.v(2, func(string) error {
			entered <- struct{}{}
			<-died
			return nil
		}))
		for range 2 {
			<-entered
			g.Kill(g.Primary()) // as a stack overflow in the function would
		}
		time.Sleep(time.Minute)
		if len(entered) > 0 {
			t.Error("the last replica ran the function that had killed the others")
		}
	})
}

func TestMigrationThatKillsTheProcessIsACrashLoop(t *testing.T) {
	withWallets(t, func(t *testing.T, g *wallets) {
		entered := make(chan struct{}, 100)
		died := make(chan struct{})
		defer close(died)
		deployOK(t, g.Cluster, g.v(2, func(string) error {
			entered <- struct{}{}
			<-died
			return nil
		}))
		for crashes := 0; g.Replica(g.Primary()).Status().Poison.ID == ""; {
			select {
			case <-entered:
				crashes++
				if crashes > 6 {
					t.Fatal("no replica has reported the crash loop")
				}
				i := g.Primary()
				g.Crash(i)
				g.Kill(i)
				g.Start(i)
			case <-time.After(100 * time.Millisecond):
			}
		}
		poison := g.Replica(g.Primary()).Status().Poison
		if poison.Method != "migration to-cents" {
			t.Errorf("the primary reports %+v", poison)
		}
		mustSucceed(t, g.Store().Client("test").Skip(t.Context(), poison.ID, true))
		awaitMigration(t, g.Cluster, 0, func(m replica.MigrationStatus) bool {
			return strings.Contains(m.Blocked, "skipped")
		})
		g.want("Add", "key1", 200)
	}, withDisks)
}

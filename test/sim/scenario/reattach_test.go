package scenario

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/election/memory"
	journals "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/understudytest"
)

// loseStore empties the store and returns its former contents.
func (c *rollbackTest) loseStore() *memory.Backup {
	old := c.Store().Backup()
	c.Store().Restore(nil)
	time.Sleep(time.Second)
	return old
}

// wantReattach calls Reattach on replica i. wantErr is a part of the error, or empty for success.
func (c *rollbackTest) wantReattach(i int, wantErr string, without ...string) {
	c.t.Helper()
	ctx, cancel := context.WithTimeout(c.t.Context(), repairTimeout)
	defer cancel()
	err := c.Replica(i).Reattach(ctx, without...)
	if (err == nil) != (wantErr == "") || !strings.Contains(fmt.Sprint(err), wantErr) {
		c.t.Fatalf("Reattach on replica %d = %v, want error %q", i, err, wantErr)
	}
}

func TestReattachKeepsStateAndClients(t *testing.T) {
	for _, disks := range []journals.Durability{journals.InMemory, journals.Sync, journals.Async} {
		t.Run(disks.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newRollbackTest(t, understudytest.Journals(disks))
				conn := c.Dial("client")
				for n := 1; n <= 2; n++ {
					c.wantAdd(conn, n)
					before := c.View()
					primary := c.Primary()
					c.loseStore()
					c.wantReattach(primary, "")
					c.Kill(c.Primary())
					time.Sleep(5 * time.Second)
					if epoch := c.View().Epoch; epoch <= uint64(before.Revision) {
						t.Errorf("epoch %d does not exceed the old store's revision %d", epoch, before.Revision)
					}
				}
				c.wantAdd(conn, 3)
				c.wantAdd(c.Dial("new"), 4)
			})
		})
	}
}

func TestReattachWithoutStoppedReplica(t *testing.T) {
	for _, disks := range []journals.Durability{journals.InMemory, journals.Sync} {
		for stopped, role := range []string{"primary", "backup"} {
			t.Run(disks.String()+"/"+role, func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					c := newRollbackTest(t, understudytest.Journals(disks))
					conn := c.Dial("client")
					c.wantAdd(conn, 1)
					c.loseStore()
					c.Kill(stopped)
					c.wantReattach(1-stopped, "no confirmation")
					c.wantReattach(1-stopped, "", fmt.Sprint("replica", stopped))
					c.wantAdd(conn, 2)
					c.Start(stopped)
					c.AwaitInSync(3)
					c.wantAdd(conn, 3)
				})
			})
		}
	}
}

func TestRefusedReattachLeavesOldStoreUsable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackTest(t)
		c.wantReattach(0, "already has")
		old := c.loseStore()
		c.wantReattach(1, "is the primary")
		c.wantReattach(0, "is still running", "replica2")
		c.Store().Restore(old)
		c.Kill(0)
		c.wantAdd(c.Dial("client"), 1)
	})
}

// The backups never see the new store, so only the fence keeps them from using the old one.
func TestOldStoreElectsNoPrimaryAfterReattach(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackTest(t)
		conn := c.Dial("client")
		c.wantAdd(conn, 1)
		epoch := c.View().Epoch
		old := c.loseStore()
		c.Link(1).Partition()
		c.Link(2).Partition()
		c.wantReattach(0, "")
		c.Kill(0)
		current := c.Store().Backup()
		c.Store().Restore(old)
		c.Link(1).Heal()
		c.Link(2).Heal()
		time.Sleep(5 * time.Second)
		if got := c.View(); got.Epoch != epoch {
			t.Errorf("the old store elected %v", got.Primary)
		}
		c.Store().Restore(current)
		c.wantAdd(conn, 2)
	})
}

func TestOldStoreDoesNotElectRestartedReplica(t *testing.T) {
	for i := range 3 {
		synctest.Test(t, func(t *testing.T) {
			c := newRollbackTest(t, understudytest.Journals(journals.Sync))
			c.wantAdd(c.Dial("client"), 1)
			old := c.loseStore()
			c.wantReattach(0, "")
			time.Sleep(time.Second)
			c.PowerCut(0, 1, 2)
			current := c.Store().Backup()
			c.Store().Restore(old)
			c.Start(i)
			time.Sleep(repairTimeout)
			c.wantAddError(c.Dial("misdirected"), time.Second, codes.DeadlineExceeded, codes.Unavailable)
			c.Store().Restore(current)
			c.Start((i + 1) % 3)
			c.Start((i + 2) % 3)
			c.AwaitInSync(3)
			c.wantAdd(c.Dial("new"), 2)
		})
	}
}

// No epoch starts in the new store, and the backups never read it.
func TestFenceSurvivesRestart(t *testing.T) {
	for _, uptime := range []time.Duration{0, 40 * time.Second} { // the latter includes a checkpoint
		for i := range 2 {
			synctest.Test(t, func(t *testing.T) {
				c := newRollbackTest(t, understudytest.Journals(journals.Sync))
				conn := c.Dial("client")
				c.wantAdd(conn, 1)
				epoch := c.View().Epoch
				old := c.loseStore()
				c.Link(1).Partition()
				c.Link(2).Partition()
				time.Sleep(3 * time.Second)
				c.wantReattach(0, "")
				c.wantAdd(conn, 2)
				time.Sleep(uptime)
				c.PowerCut(0, 1, 2)
				c.Store().Restore(old)
				c.Start(i)
				time.Sleep(5 * time.Second)
				if got := c.View(); got.Epoch != epoch {
					t.Errorf("the old store elected %v", got.Primary)
				}
			})
		}
	}
}

func TestReplicaCreatesNoGroupBesideRegisteredOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackTest(t)
		c.wantAdd(c.Dial("client"), 1)
		c.loseStore()
		c.Start(c.AddReplica())
		time.Sleep(time.Second)
		c.wantReattach(0, "")
		c.AwaitInSync(4)
		c.wantAdd(c.Dial("new"), 2)
	})
}

// One turn stays parked through the loss of the store, Reattach, a join and two failovers.
func TestParkedTurnSurvivesReattach(t *testing.T) {
	for _, disks := range []journals.Durability{journals.InMemory, journals.Sync} {
		t.Run(disks.String(), func(t *testing.T) {
			withRows(t, func(t *testing.T, g *rowGroup) {
				parked := make(chan error, 1)
				go func() {
					_, err := g.call(time.Minute, rowsRun, "a", "add:1 hold add:2")
					parked <- err
				}()
				g.Store().Restore(nil)
				time.Sleep(3 * time.Second)
				g.want(rowsRun, "b", "effect add:x", "x")
				if err := g.Replica(0).Reattach(t.Context()); err != nil {
					t.Fatal(err)
				}
				g.Kill(0)
				g.want(rowsPrimary, "b", "add:y", "xy")
				g.Start(0)
				awaitStatus(t, g.Cluster, 0, 10*time.Second, ready)
				g.Kill(1)
				g.release()
				if err := <-parked; err != nil {
					t.Error(err)
				}
				g.want(rowsGet, "a,b", "", "12xy")
			}, understudytest.Journals(disks))
		})
	}
}

package scenario

import (
	"context"
	"fmt"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/restore"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

// forEachMode runs f on a group that holds the item "a": with active backups, with MinInSync 2, and
// with cold passive backups. After f calls upgrade, replicas start as version 2.
func forEachMode(t *testing.T, f func(g *scriptGroup, upgrade func())) {
	for name, mode := range map[string]replica.Option{
		"active": replica.WithMinInSync(1), "floor": replica.WithMinInSync(2),
		"cold": replica.WithPassive(replica.Cold),
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				opts := []replica.Option{replica.WithVersion("1"), replica.WithCompatibleVersions("0"), mode}
				g := newScriptGroup(t, nil, disks.Sync, opts...)
				g.run("add:a")
				f(g, func() { opts[0], opts[1] = replica.WithVersion("2"), replica.WithCompatibleVersions("1") })
			})
		})
	}
}

// promoteQuarantined promotes the first quarantined replica that accepts it.
func (g *scriptGroup) promoteQuarantined() {
	g.t.Helper()
	g.supervise("a promotion", func() bool {
		ctx, cancel := context.WithTimeout(g.t.Context(), 30*time.Second)
		defer cancel()
		return g.Replica(0).Promote(ctx, false) == nil || g.Replica(1).Promote(ctx, false) == nil
	})
}

// checkDurable checks that the group has the items, accepts a write, and survives an outage.
func (g *scriptGroup) checkDurable(items string) {
	g.t.Helper()
	g.supervise("both replicas", g.isReady)
	g.run("add:z")
	g.kill(0, 1)
	time.Sleep(3 * time.Second) // the registrations expire
	g.Start(0)
	g.Start(1)
	g.supervise("both replicas", g.isReady) // they may have been upgraded
	g.wantItems(items + " z")
}

func (g *scriptGroup) awaitPoison() {
	g.t.Helper()
	g.supervise("a poison entry", func() bool {
		return g.Replica(0).Status().Poison.ID != "" || g.Replica(1).Status().Poison.ID != ""
	})
}

func TestRecoveryRunsSideEffectOfOverdueTimer(t *testing.T) {
	forEachMode(t, func(g *scriptGroup, upgrade func()) {
		g.openStream("add:b")
		g.run("timer:once:c")
		upgrade()
		g.startRecovery()
		time.Sleep(5 * time.Second)
		wantCause(g.t, g.restored(), `the log of version "1"`)
		acceptReplays(g.Cluster, 0)
		g.startRecoveredGroup()
		time.Sleep(2 * time.Second)
		g.checkDurable("a b c")
	})
}

func TestRecoveryFromCheckpointTwice(t *testing.T) {
	forEachMode(t, func(g *scriptGroup, _ func()) {
		g.run("timer:add:b")
		_ = g.Replica(1).Stop(g.t.Context())
		_ = g.Replica(0).Stop(g.t.Context())
		g.startRecovery()
		g.finishRecovery()
		g.restart()
		time.Sleep(35 * time.Second)
		g.startRecovery()
		g.finishRecovery()
		g.checkDurable("a b")
	})
}

func TestStopDuringRecovery(t *testing.T) {
	forEachMode(t, func(g *scriptGroup, _ func()) {
		g.openStream("once:c")
		g.begin("once:b")
		g.startRecovery()
		time.Sleep(800 * time.Millisecond)
		_ = g.Replica(0).Stop(g.t.Context())
		g.Kill(0)
		g.closeDisks(0)
		g.start(0)
		g.finishRecovery()
		g.checkDurable("a b c")
	})
}

func TestSkipSurvivesUpgrade(t *testing.T) {
	for kind, steps := range map[string]string{"call": "once:x once:y die", "timer": "timer:once:x,once:y,die"} {
		t.Run(kind, func(t *testing.T) {
			forEachMode(t, func(g *scriptGroup, upgrade func()) {
				g.begin(steps)
				g.skipPoison(kind, map[string]string{"call": scriptRun, "timer": laterMethod}[kind])
				g.supervise("both replicas", g.isReady)
				upgrade()
				g.checkDurable("a")
			})
		})
	}
}

func TestSkipOfAcknowledgedCallNeedsPromotion(t *testing.T) {
	forEachMode(t, func(g *scriptGroup, _ func()) {
		g.run("code add:x")
		g.run("add:b")
		time.Sleep(time.Second)
		g.code.Store(wrapperspb.String("die"))
		g.crash(0)
		g.crash(1)
		g.skipPoison("call", scriptRun)
		g.promoteQuarantined()
		g.checkDurable("a b")
	})
}

func TestCrashLoopEndsWithFixedRelease(t *testing.T) {
	for fix, items := range map[string]string{"once:b once:c": "a b c", "reject": "a"} {
		t.Run(fix, func(t *testing.T) {
			forEachMode(t, func(g *scriptGroup, upgrade func()) {
				g.code.Store(wrapperspb.String("once:b once:c die"))
				g.begin("code")
				g.awaitPoison()
				g.crash(0)
				g.crash(1)
				g.code.Store(wrapperspb.String(fix))
				upgrade()
				if fix == "reject" { // the call may have succeeded before the crash
					g.promoteQuarantined()
				}
				g.checkDurable(items)
			})
		})
	}
}

// A copied data directory must stay marked as a copy while it waits for the other replicas, even
// across a checkpoint.
func TestCopiedDirectoryWaitsForPeersAcrossStopAndUpgrade(t *testing.T) {
	for _, age := range []time.Duration{0, 35 * time.Second} {
		synctest.Test(t, func(t *testing.T) {
			c := newRollbackCluster(t, understudy.Stable, disks.Sync, replica.WithVersion("1"))
			time.Sleep(age)
			old := c.disks[2].Copy()
			c.write(5)
			time.Sleep(age)
			c.outage()
			c.disks[2] = old
			c.options = []replica.Option{replica.WithVersion("2"), replica.WithCompatibleVersions("1")}
			c.boot(time.Second, 2)
			acceptReplays(c.Cluster, 2)
			time.Sleep(35 * time.Second)
			_ = c.Replica(2).Stop(c.t.Context())
			c.Kill(2)
			old.Crash()
			for _, i := range []int{2, 0, 1} {
				c.boot(time.Second, i)
				acceptReplays(c.Cluster, i)
				time.Sleep(15 * time.Second)
			}
			c.checkIntact()
		})
	}
}

// shutDown stops or kills the replicas one after the other.
func (c *rollbackCluster) shutDown(graceful bool, order ...int) {
	for _, i := range order {
		if graceful {
			_ = c.Replica(i).Stop(c.t.Context())
		}
		c.Kill(i)
		c.disks[i].Crash()
		if !graceful {
			time.Sleep(3 * time.Second)
		}
	}
}

// wantRefusal checks that the group stays down and that no journal was replaced.
func (c *rollbackCluster) wantRefusal() {
	c.t.Helper()
	if !c.View().IsDown() || len(c.log.lines("set aside")) > 0 {
		c.t.Fatal("the stale replica took over")
	}
	c.log.want(c.t, "level=ERROR", "only in-sync replica is stale", "snapshot restore", "--accept-stale")
}

// After a shutdown only the last MinInSync replicas are in-sync.
func TestStaleDirectoryOfLastReplicaToStop(t *testing.T) {
	for _, tc := range []struct {
		minInSync  int
		graceful   bool
		durability disks.Durability
		order      []int // replica 0 is the first primary
	}{
		{1, true, disks.Sync, []int{0, 1, 2}},
		{1, true, disks.Async, []int{2, 1, 0}},
		{1, false, disks.Sync, []int{2, 1, 0}},
		{1, false, disks.Async, []int{0, 1, 2}},
		{2, true, disks.Sync, []int{0, 1, 2}},
	} {
		t.Run(fmt.Sprint(tc), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newRollbackCluster(t, understudy.Stable, tc.durability, replica.WithMinInSync(tc.minInSync))
				last := tc.order[2]
				old := c.disks[last].Snapshot()
				c.write(5)
				c.shutDown(tc.graceful, tc.order...)
				c.disks[last] = old
				c.boot(5*time.Second, last, tc.order[0], 1)
				if tc.minInSync > 1 {
					c.checkIntact()
					return
				}
				c.wantRefusal()
				c.outage()
				c.restoreFrom(c.disks[1], 1)
				c.write(1)
			})
		})
	}
}

func TestStaleSoleReplicaNeedsForceRecovery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackCluster(t, understudy.Stable, disks.Sync)
		c.shutDown(false, 2, 1)
		old := c.disks[0].Snapshot()
		c.write(5) // etcd learns of these writes only at the graceful stop
		c.shutDown(true, 0)
		c.disks[0] = old
		c.boot(2*time.Second, 0)
		c.wantRefusal()
		c.count -= 5
		mustSucceed(t, c.AcceptStale())
		c.write(1)
		c.outage() // the next start needs no consent
		c.boot(2*time.Second, 0)
		c.write(1)
	})
}

func TestSecondRestoreMustNameTheRestoredGroup(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackCluster(t, understudy.Stable, disks.Sync)
		c.outage()
		first := c.View().Group.ID
		c.restoreFrom(c.disks[1], 0)
		second := c.View().Group.ID
		c.Kill(0)
		c.disks[0].Crash()
		time.Sleep(3 * time.Second)

		c.disks[0] = fakedisk.New(disks.Sync, 0)
		c.boot(time.Second, 0)
		old := c.disks[2].Snapshot()
		t.Cleanup(old.Crash)
		contents, err := old.Open().Load()
		mustSucceed(t, err)
		_, err = restore.Upload(t.Context(), adminOf(t, c.Cluster, 0), "test", first,
			func(w io.Writer) error { return restore.WriteJournal(w, contents) })
		if err == nil || c.View().Group.ID != second {
			t.Fatalf("a restore that names the first group returned %v, and left group %x", err, c.View().Group.ID)
		}
		c.Kill(0)
		c.restoreFrom(c.disks[2], 0)
		c.write(1)
	})
}

// restoreFrom re-creates the group from a copy of old, at the stopped replica i with an empty disk.
func (c *rollbackCluster) restoreFrom(old *fakedisk.Disk, i int) {
	c.t.Helper()
	old = old.Snapshot()
	defer old.Crash()
	j := old.Open()
	c.disks[i].Crash()
	c.disks[i] = fakedisk.New(j.Durability(), 0)
	mustSucceed(c.t, c.RestoreJournal(i, j)())
}

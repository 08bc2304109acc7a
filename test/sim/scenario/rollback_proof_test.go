package scenario

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	disks "github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// wantStopped checks that the group answers neither writes nor reads on conn, and that it tells the
// caller why.
func (c *rollbackCluster) wantStopped(conn *grpc.ClientConn) {
	c.t.Helper()
	write := func(ctx context.Context) (int64, error) { return add(ctx, conn, "x") }
	read := func(ctx context.Context) (int64, error) { return get(ctx, conn) }
	for _, call := range []func(context.Context) (int64, error){read, write} {
		ctx, cancel := context.WithTimeout(c.t.Context(), 8*time.Second)
		n, err := call(ctx)
		cancel()
		if err == nil {
			c.t.Fatalf("the group returned %d after %d acknowledged writes, want it to wait", n, c.count)
		}
		if text := err.Error(); !strings.Contains(text, "waiting for an operator") ||
			strings.Contains(text, "reconnect") {
			c.t.Errorf("got error %q, want it to say that the group waits for an operator", err)
		}
	}
	_ = conn.Close()
	for i, d := range c.disks {
		if len(d.Aside()) > 0 {
			c.t.Errorf("replica %d has set its journal aside without an operator", i)
		}
	}
}

// force sends req to the elected replica.
func (c *rollbackCluster) force(req *pb.ForceRecoverRequest) error {
	ctx, cancel := context.WithTimeout(c.t.Context(), time.Minute)
	defer cancel()
	name := c.View().Primary.Name
	req.Group = "test"
	_, err := adminOf(c.t, c.Cluster, int(name[len(name)-1]-'0')).ForceRecover(ctx, req)
	return err
}

func (c *rollbackCluster) acceptStale() {
	c.t.Helper()
	wantOutcome(c.t, c.force(&pb.ForceRecoverRequest{AcceptStale: true}), "")
}

// rollBackBesideSlowestDisk causes an outage after which only replica 0 has the last write. The
// volume of replica 1 lacks five more, which the journal of replica 2 proves.
func (c *rollbackCluster) rollBackBesideSlowestDisk(checkpoint bool) {
	old := c.disks[1].Snapshot()
	c.write(5)
	if checkpoint {
		c.checkpoint()
	}
	conn := c.Dial("last")
	_, err := get(c.t.Context(), conn)
	wantOutcome(c.t, err, "")
	time.Sleep(300 * time.Millisecond)
	c.disks[2].Hang(true)
	_, err = add(c.t.Context(), conn, "x")
	wantOutcome(c.t, err, "")
	c.count++
	c.Network().Kill("last")
	_ = conn.Close()
	c.outage()
	c.disks[2].Hang(false)
	c.disks[1] = old
}

func TestRolledBackVolumeIsNoSecondJournal(t *testing.T) {
	for _, checkpoint := range []bool{false, true} {
		for _, order := range [][]int{{1, 2}, {2, 1}} {
			t.Run(fmt.Sprint("checkpoint=", checkpoint, order), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					c := newRollbackCluster(t, understudy.Stable, disks.Sync, replica.WithMinInSync(2))
					c.rollBackBesideSlowestDisk(checkpoint)
					c.boot(7*time.Second, order...)
					c.wantStopped(c.Dial("caller"))
					c.Kill(2) // the next takeover must find the same evidence
					c.boot(15*time.Second, 2)
					c.wantStopped(c.Dial("caller"))
					c.Start(0)
					c.checkIntact()
				})
			})
		}
	}
}

func TestForcedRecoveryIsNotStoppedByTheAbandonedJournal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackCluster(t, understudy.Stable, disks.Sync, replica.WithMinInSync(2))
		first := c.disks[1].Snapshot()
		c.write(2)
		second := c.disks[2].Snapshot()
		c.write(2)
		c.outage()
		c.disks[1] = first
		c.disks[2] = second
		c.boot(7*time.Second, 1, 2)
		c.wantStopped(c.Dial("caller"))
		wantOutcome(t, c.force(&pb.ForceRecoverRequest{Replica: "replica0"}), "")
		c.count -= 2
		c.write(1)
		c.boot(5*time.Second, 0)
		c.AwaitInSync(3)
		c.write(1)
		c.log.want(t, "level=ERROR", "journal is ahead", "replica=replica0")
	})
}

// rollBackBesideEvicted causes an outage after which replica 1 lacks six writes. Replica 2, which
// was evicted, has five of them.
func (c *rollbackCluster) rollBackBesideEvicted() {
	old := c.disks[1].Snapshot()
	c.write(5)
	c.Kill(2)
	c.AwaitInSync(2)
	c.write(1)
	c.outage()
	c.disks[1] = old
}

func TestEvictedJournalStopsTheGroupUntilTheIntactReplicaReturns(t *testing.T) {
	for name, tc := range map[string]struct {
		durability disks.Durability
		option     replica.Option
	}{
		"default":  {disks.Sync, replica.WithMinInSync(2)},
		"no floor": {disks.Sync, replica.WithMinInSync(1)},
		"async":    {disks.Async, replica.WithMinInSync(2)},
		"cold":     {disks.Sync, replica.WithPassive(replica.Cold)},
	} {
		for _, order := range [][]int{{1, 2}, {2, 1}} {
			t.Run(fmt.Sprint(name, order), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					c := newRollbackCluster(t, understudy.Stable, tc.durability, tc.option)
					c.rollBackBesideEvicted()
					c.boot(4*time.Second, order...)
					c.wantStopped(c.Dial("caller"))
					wantOutcome(t, c.force(&pb.ForceRecoverRequest{Replica: "replica0"}), "the journal of replica2")

					c.Kill(2) // the proof outlives its holder and the takeover
					c.Kill(1)
					c.boot(15*time.Second, 1)
					c.wantStopped(c.Dial("caller"))
					c.boot(time.Second, 0, 2)
					c.checkIntact()
				})
			})
		}
	}
}

// The lost write is the last one before a pause, so no record of entries shows that it was stable.
func TestProofStopsAServingGroupUntilAnOperatorConsents(t *testing.T) {
	for _, stale := range [][]int{{1}, {1, 2}} {
		t.Run(fmt.Sprint(stale), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newRollbackCluster(t, understudy.Stable, disks.Sync, replica.WithMinInSync(len(stale)))
				conn := c.Dial("last")
				_, err := get(t.Context(), conn)
				wantOutcome(t, err, "")
				time.Sleep(300 * time.Millisecond)
				restored := c.disks
				for _, i := range stale {
					restored[i] = c.disks[i].Snapshot()
				}
				_, err = add(t.Context(), conn, "x")
				wantOutcome(t, err, "")
				c.Network().Kill("last")
				_ = conn.Close()
				time.Sleep(300 * time.Millisecond)
				c.outage()
				c.disks = restored
				c.boot(15*time.Second, stale...)
				c.write(4)

				conn = c.Dial("caller")
				_, err = get(t.Context(), conn)
				wantOutcome(t, err, "")
				c.boot(time.Second, 0)
				c.wantStopped(conn)
				c.log.want(t, "level=ERROR", "refusing to serve", "holder=replica0")
				c.acceptStale()
				c.AwaitInSync(len(stale) + 1)
				c.write(1)
				if n := len(c.disks[0].Aside()); n != 1 {
					t.Errorf("replica 0 has set aside %d journals, want 1", n)
				}
			})
		})
	}
}

func TestStoppedGroupIsRestoredFromTheProofsJournal(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackCluster(t, understudy.Stable, disks.Sync)
		c.rollBackBesideEvicted()
		c.boot(time.Second, 2, 1)
		c.wantStopped(c.Dial("caller"))
		c.outage()

		c.restoreFrom(c.disks[2], 1)
		c.count--
		c.write(1)
	})
}

func TestOperatorConsentsToAProofAfterTheIntactDiskIsLost(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackCluster(t, understudy.Stable, disks.Sync)
		c.rollBackBesideEvicted()
		c.disks[0].Crash()
		c.disks[0] = fakedisk.New(disks.Sync, 0)
		c.boot(time.Second, 0, 2, 1)
		c.wantStopped(c.Dial("caller"))
		mustSucceed(t, c.AcceptStale())
		c.AwaitInSync(3)
		c.count -= 6
		c.write(1)
	})
}

func TestJournalAheadByUnstableEntriesRejoinsByItself(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackCluster(t, understudy.Stable, disks.Sync)
		conn := c.Dial("lost")
		_, err := get(t.Context(), conn)
		wantOutcome(t, err, "")
		time.Sleep(300 * time.Millisecond)
		links := []simnet.Link{{From: "replica0", To: "replica1"}, {From: "replica0", To: "replica2"},
			{From: "lost", To: "replica1"}, {From: "lost", To: "replica2"}}
		for _, l := range links {
			c.Network().Partition(l)
		}
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		if _, err := add(ctx, conn, "x"); err == nil {
			t.Fatal("a write succeeded without the backups")
		}
		c.Network().Kill("lost")
		_ = conn.Close()
		c.Kill(0)
		for _, l := range links {
			c.Network().Heal(l)
		}
		c.write(1)
		c.boot(5*time.Second, 0)
		c.AwaitInSync(3)
		c.write(1)
		c.log.want(t, "in flight at a failover")
	})
}

func TestCallersLearnThatARecoveryWaitsForAnOperator(t *testing.T) {
	for _, inSync := range []int{2, 3} { // too few replicas are running, or a second journal is missing
		t.Run(fmt.Sprint(inSync), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newRollbackCluster(t, understudy.Stable, disks.Sync, replica.WithMinInSync(2),
					replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous))
				if inSync == 2 {
					c.Kill(2)
					c.AwaitInSync(2)
				}
				conn := c.Dial("old")
				_, err := get(t.Context(), conn)
				wantOutcome(t, err, "")
				c.outage()
				c.boot(5*time.Second, 1)
				c.wantStopped(conn)
				c.wantStopped(c.Dial("new"))
				c.wantStopped(c.DialStock("stock", []int{1}))
				if inSync == 3 { // a joiner tells its stock clients too
					c.disks[2].Crash()
					c.disks[2] = fakedisk.New(disks.Sync, 0)
					c.boot(8*time.Second, 2)
					c.wantStopped(c.DialStock("another", []int{2}))
				}
			})
		})
	}
}

// The intact replica stops gracefully, so only its checkpoint holds the proof.
func TestProofInACheckpointStopsAnyKindOfGroup(t *testing.T) {
	for name, tc := range map[string]struct {
		level      understudy.Level
		durability disks.Durability
		options    []replica.Option
	}{
		"async": {understudy.Reflected, disks.Async, nil},
		"warm":  {understudy.Stable, disks.Sync, []replica.Option{replica.WithPassive(replica.Warm)}},
		"cold":  {understudy.Stable, disks.Sync, []replica.Option{replica.WithPassive(replica.Cold)}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := newRollbackCluster(t, tc.level, tc.durability, tc.options...)
				restored := [3]*fakedisk.Disk{c.disks[0], c.disks[1].Snapshot(), c.disks[2].Snapshot()}
				c.write(5)
				wantOutcome(t, c.Replica(0).Stop(t.Context()), "")
				c.AwaitInSync(2)
				c.outage()
				c.disks = restored
				c.boot(time.Second, 1, 2)
				c.count -= 5
				c.write(1)
				c.boot(5*time.Second, 0)
				c.wantStopped(c.Dial("caller"))
				c.acceptStale()
				c.AwaitInSync(3)
				c.write(1)
			})
		})
	}
}

// One replica with a fast disk leaves the in-sync set just before the others lose power, and with
// it their last writes. That loss is what disk.Async permits, so it is no proof of a rollback.
func TestReturningReplicaDoesNotStopAnAsyncGroup(t *testing.T) {
	t.Parallel()
	for _, leaver := range []int{0, 2} { // the primary, and a backup
		for _, how := range []string{"stop", "kill"} {
			t.Run(fmt.Sprint(how, leaver), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { returnAfterAsyncLoss(t, leaver, how) })
			})
		}
	}
}

func returnAfterAsyncLoss(t *testing.T, leaver int, how string) {
	c := newRollbackCluster(t, understudy.Stable, disks.Async)
	others := []int{(leaver + 1) % 3, (leaver + 2) % 3}
	for _, i := range others {
		c.disks[i].DelaySyncs(true)
	}
	c.write(5)

	if how == "stop" {
		c.Stop(leaver)
	} else {
		c.Kill(leaver)
	}
	c.AwaitInSync(2)
	c.outage()
	for _, i := range others {
		c.disks[i].DelaySyncs(false)
	}

	c.boot(time.Second, others...)
	conn := c.Dial("later")
	count, err := add(t.Context(), conn, "x")
	if err != nil || count > c.count {
		t.Fatalf("add = %d, %v; want the power failure to have lost some of %d writes", count, err, c.count)
	}

	c.boot(5*time.Second, leaver)
	if lines := c.log.lines("refusing to serve"); len(lines) > 0 {
		t.Fatalf("the returning replica has stopped the group: %s", lines[0])
	}
	c.AwaitInSync(3)
	c.count = count
	c.write(1)
	if len(c.disks[leaver].Aside()) != 1 || len(c.log.lines("journal is ahead of the group")) != 1 {
		t.Error("the only journal with the lost writes was not set aside and reported")
	}
}

// The former primary's journal proves a write that it made alone, during the join of another.
func TestAsyncJoinerSyncsWhatOtherJournalsProve(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := newRollbackCluster(t, understudy.Stable, disks.Async)
		c.Stop(2)
		c.Stop(1)

		// A client that cannot reach the joiner delays its admission.
		partition(c.Cluster, "writer", "replica1")
		conn := c.Dial("writer")
		_, err := add(t.Context(), conn, "x")
		wantOutcome(t, err, "")
		c.disks[1].DelaySyncs(true)
		c.boot(100*time.Millisecond, 1)
		c.count, err = add(t.Context(), conn, "x")
		wantOutcome(t, err, "")
		c.AwaitInSync(2)
		c.Network().Kill("writer")
		_ = conn.Close()

		c.Kill(0)
		for c.View().Primary.Name == "replica0" {
			time.Sleep(time.Millisecond)
		}
		c.outage()
		c.disks[1].DelaySyncs(false)

		c.boot(5*time.Second, 1, 0, 2)
		c.write(1)
	})
}

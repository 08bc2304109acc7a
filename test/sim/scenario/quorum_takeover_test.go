package scenario

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// In these tests replica 2 is in-sync and has never stopped, but lacks an acknowledged write.

var toLaggard = simnet.Link{From: "replica0", To: "replica2"}

// writePastLaggard makes a write that only replicas 0 and 1 have. It comes from a stock client, so
// no session can supply it to a takeover.
func (g *quorumGroup) writePastLaggard() {
	g.t.Helper()
	library := g.conn
	g.conn = g.DialStock("stock", []int{0})
	g.write()
	time.Sleep(time.Second)

	g.Network().Partition(toLaggard)
	g.wantPromptCalls()
	g.conn = library
}

// crash kills the given replicas at the same moment, and heals the link to replica 2.
func (g *quorumGroup) crash(replicas ...int) {
	for _, i := range replicas {
		g.Crash(i)
		g.disks[i].Crash()
	}
	for _, i := range replicas {
		g.Kill(i)
	}
	g.Network().Heal(toLaggard)
}

// wantWaitingFor checks that replica 2 still waits for the given logs after every timeout.
func (g *quorumGroup) wantWaitingFor(names ...string) {
	g.t.Helper()
	time.Sleep(20 * time.Second)
	g.wantNoPrimary()

	s := g.Replica(2).Status()
	if !slices.Equal(s.AwaitedLogs, names) {
		g.t.Fatalf("AwaitedLogs = %v, want %v: %s", s.AwaitedLogs, names, s.NotReadyReason)
	}
	for _, want := range append(names, "force-recover", "can lose") {
		if !strings.Contains(s.NotReadyReason, want) {
			g.t.Errorf("NotReadyReason = %q, want it to contain %q", s.NotReadyReason, want)
		}
	}
}

func (g *quorumGroup) markNeverPrimary(i int) {
	g.t.Helper()
	req := &pb.SetNeverPrimaryRequest{Group: g.Group(), NeverPrimary: true}
	if _, err := adminOf(g.t, g.Cluster, i).SetNeverPrimary(g.t.Context(), req); err != nil {
		g.t.Fatal(err)
	}
}

func (g *quorumGroup) startEmpty(i int) {
	g.disks[i] = fakedisk.New(journal.Sync, time.Millisecond)
	g.Start(i)
}

func TestQuorumTakeoverWaitsForASecondLog(t *testing.T) {
	for intact := range 2 {
		synctest.Test(t, func(t *testing.T) {
			g := newCommitGroup(t)
			g.writePastLaggard()
			g.crash(0, 1)
			g.startEmpty(1 - intact)
			g.wantWaitingFor("replica0", "replica1")

			g.Start(intact)
			g.wantRecovered(3)
		})
	}
}

// Replica 1 fails for good at each message of the pre-vote and the takeover, also between its
// answer to Prepare and the requests. The restarted primary must then supply the write.
func TestQuorumTakeoverSurvivesTheLossOfItsPeerAtEveryMessage(t *testing.T) {
	link := simnet.Link{From: "replica1", To: "replica2"}
	for k := 1; k <= 16; k++ {
		t.Run(fmt.Sprint(k), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newCommitGroup(t)
				g.markNeverPrimary(1)
				g.writePastLaggard()
				g.KillWhen(1, link, g.Network().Writes()[link]+k, true)
				g.crash(0)
				time.Sleep(5 * time.Second)

				g.Reap(1)
				g.disks[1].Crash()
				g.startEmpty(1)
				time.Sleep(2 * time.Second)
				g.Start(0)
				g.wantRecovered(3)
			})
		})
	}
}

func TestQuorumTakeoverRecordsAForcedRecovery(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newCommitGroup(t)
		g.writePastLaggard()
		g.crash(0, 1)
		g.wantWaitingFor("replica0", "replica1")

		if err := g.ForceRecover(0); err != nil {
			t.Fatal(err)
		}
		g.wantWaitingFor("replica1")
		if err := g.ForceRecover(1); err != nil {
			t.Fatal(err)
		}

		// The mark makes a primary suspend its slots and raise the numbers of its topics.
		if view := g.View(); view.Group.LossAcceptedBefore != view.Epoch {
			t.Errorf("the record does not mark the recovery in epoch %d: %+v", view.Epoch, view.Group)
		}
		g.accepted--
		g.startEmpty(0)
		g.Start(1)
		g.wantRecovered(3)
	})
}

// No registration has a proof, but the stable point of replica 2 shows the rollback.
func TestQuorumTakeoverDistrustsARolledBackVolume(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newCommitGroup(t)
		old := g.disks[0].Snapshot()
		g.writePastLaggard()
		g.crash(0, 1)
		g.wantWaitingFor("replica0", "replica1")

		g.disks[0] = old
		g.Start(0)
		g.wantWaitingFor("replica1")
		g.Start(1)
		g.wantRecovered(3)
	})
}

func TestQuorumTakeoverWaitsAfterAnOperatorsChange(t *testing.T) {
	for name, operate := range map[string]func(*quorumGroup){
		"lower the floor": func(g *quorumGroup) {
			g.SetMinInSync(1)
			time.Sleep(250 * time.Millisecond)
		},
		"turn it off": func(g *quorumGroup) {
			ctx, cancel := context.WithTimeout(g.t.Context(), 250*time.Millisecond)
			defer cancel()
			req := &pb.HandoverRequest{Group: g.Group(), To: "replica1", QuorumCommit: new(false)}
			if _, err := adminOf(g.t, g.Cluster, 0).Handover(ctx, req); err == nil {
				g.t.Error("quorum commit has ended although a member lacks a write")
			}
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newCommitGroup(t)
				g.writePastLaggard()
				operate(g)
				g.crash(0, 1)
				g.wantWaitingFor("replica0", "replica1")

				g.Start(1)
				g.wantRecovered(2)
			})
		})
	}
}

// The round trip to the only witness exceeds the usual timeout of a pre-vote.
func TestQuorumTakeoverReachesADistantWitness(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newCommitGroup(t)
		g.markNeverPrimary(2)
		moveAway(g.Cluster, 2, 55*time.Millisecond)
		time.Sleep(2 * time.Second)
		g.wantPromptCalls()

		began := time.Now()
		g.crash(0)
		g.write()
		if took := time.Since(began); took > 1500*time.Millisecond || g.Primary() != 1 {
			t.Errorf("replica %d serves after %v", g.Primary(), took)
		}
		time.Sleep(time.Second)
	})
}

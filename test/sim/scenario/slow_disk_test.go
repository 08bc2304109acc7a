package scenario

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// slowWriteDelay is how long the first call waits for a disk that has become slow.
const slowWriteDelay = 5 * time.Millisecond

// quorumGroup is a group of three with the default options, whose disks the test controls.
type quorumGroup struct {
	*understudytest.Cluster
	t        *testing.T
	disks    [3]*fakedisk.Disk
	conn     *grpc.ClientConn
	accepted int64

	// onReset, if set, is called before a replica that starts from now on replaces its journal.
	onReset func()
}

// resetJournal calls a function before its contents are replaced.
type resetJournal struct {
	*fakedisk.Journal
	onReset func()
}

func (j resetJournal) Reset(owner journal.Owner, incarnation uint64, c journal.CheckpointWriter) error {
	j.onReset()
	return j.Journal.Reset(owner, incarnation, c)
}

func newQuorumGroup(t *testing.T, opts ...understudytest.Option) *quorumGroup {
	g := &quorumGroup{t: t}
	for i := range g.disks {
		g.disks[i] = fakedisk.New(journal.Sync, time.Millisecond)
		t.Cleanup(func() { g.disks[i].Crash() })
	}
	g.Cluster = understudytest.New(t, 3, registerCounter, append(opts, understudytest.Logger(verbose),
		understudytest.EachReplica(func(host string) []replica.Option {
			j := g.disks[host[len(host)-1]-'0'].Open()
			if g.onReset != nil {
				return []replica.Option{replica.WithJournal(resetJournal{j, g.onReset})}
			}
			return []replica.Option{replica.WithJournal(j)}
		}))...)
	g.conn = g.Dial("client")
	g.write()
	time.Sleep(time.Second) // until the session is attached everywhere
	return g
}

// write makes one call, which must see all earlier ones, and returns its duration.
func (g *quorumGroup) write() time.Duration {
	g.t.Helper()
	began := time.Now()
	g.accepted++
	if n, err := add(g.t.Context(), g.conn, "x"); n != g.accepted || err != nil {
		g.t.Fatalf("add() = %d, %v; want %d", n, err, g.accepted)
	}
	return time.Since(began)
}

// writeWithout makes a write that the disk of replica i does not have until it stops hanging.
func (g *quorumGroup) writeWithout(i int) {
	g.t.Helper()
	g.disks[i].Hang(true)
	if took := g.write(); took > slowWriteDelay+2*time.Millisecond {
		g.t.Fatalf("a write took %v while one disk hung", took)
	}
}

// cutPower stops all replicas, and replaces the given disks with empty ones.
func (g *quorumGroup) cutPower(lost ...int) {
	for _, d := range g.disks {
		d.CutPower()
		d.Hang(false)
	}
	g.PowerCut(0, 1, 2)
	for _, i := range lost {
		g.disks[i] = fakedisk.New(journal.Sync, time.Millisecond)
	}
}

// wantRecovered checks that the group has n members and every write.
func (g *quorumGroup) wantRecovered(n int) {
	g.t.Helper()
	time.Sleep(3 * time.Second) // until then, the record may list the incarnations from before an outage
	g.AwaitInSync(n)
	g.write()
}

func (g *quorumGroup) wantNoPrimary() {
	g.t.Helper()
	for i := range g.disks {
		if s := g.Replica(i).Status(); s.Role == replica.RolePrimary && s.NotReadyReason == "" {
			g.t.Fatalf("replica %d serves", i)
		}
	}
}

func TestCallsDoNotWaitForTheSlowestDisk(t *testing.T) {
	for name, load := range map[string][2]int{"idle": {0, 0}, "multiplexed": {1e4, 1}, "collecting": {1e4, 64}} {
		for slow := range 2 { // the primary and a backup
			synctest.Test(t, func(t *testing.T) {
				g := newQuorumGroup(t, understudytest.Load(func() (int, int) { return load[0], load[1] }))
				before := g.View()
				g.disks[slow].SetLatency(300 * time.Millisecond)
				for i := range 30 {
					limit := 4 * time.Millisecond
					if name == "idle" && i == 0 {
						limit += slowWriteDelay
					}
					began := time.Now()
					g.write()
					if n, err := get(t.Context(), g.conn); n != g.accepted || err != nil {
						t.Fatalf("get() = %d, %v; want %d", n, err, g.accepted)
					}
					if took := time.Since(began); took > limit {
						t.Fatalf("%s, slow replica %d: a write and a read took %v", name, slow, took)
					}
					time.Sleep(130 * time.Millisecond)
				}
				if after := g.View(); after.InSyncRevision != before.InSyncRevision || after.Epoch != before.Epoch {
					t.Errorf("a disk that keeps up changed the group: %+v", after)
				}
			})
		}
	}
}

func TestStockWritesDoNotWaitForTheSlowestDisk(t *testing.T) {
	for through := range 2 {
		synctest.Test(t, func(t *testing.T) {
			g := newQuorumGroup(t, understudytest.ReplicaOptions(replica.WithStockClients(),
				replica.WithPrincipal(replica.Anonymous)))
			g.conn = g.DialStock("stock", []int{through})
			g.write() // opens the forwarding session
			g.writeWithout(2)
			g.disks[2].Hang(false)
		})
	}
}

func TestStreamOutputsDoNotWaitForTheSlowestDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := fakedisk.New(journal.Sync, 0)
		t.Cleanup(disk.Crash)
		c := understudytest.New(t, 3, registerRoom, understudytest.Journals(journal.Sync),
			understudytest.EachReplica(func(host string) []replica.Option {
				if host != "replica2" {
					return nil
				}
				return []replica.Option{replica.WithJournal(disk.Open())}
			}))
		stream := startChat(t, c)
		time.Sleep(time.Second)
		disk.SetLatency(300 * time.Millisecond)
		began := time.Now()
		if err := testservice.Send(stream, "b"); err != nil {
			t.Fatal(err)
		}
		if _, err := testservice.Receive(stream); err != nil || time.Since(began) > 10*time.Millisecond {
			t.Errorf("Receive() returned %v after %v", err, time.Since(began))
		}
		time.Sleep(time.Second)
	})
}

func TestCallsWaitForTwoDisksAndForTheFloor(t *testing.T) {
	for _, tc := range []struct {
		floor int
		slow  []int
	}{{2, []int{0, 1}}, {2, []int{1, 2}}, {3, []int{2}}, {1, []int{2}}} {
		synctest.Test(t, func(t *testing.T) {
			g := newQuorumGroup(t, understudytest.ReplicaOptions(replica.WithMinInSync(tc.floor)))
			for _, i := range tc.slow {
				g.disks[i].SetLatency(50 * time.Millisecond)
			}
			if took := g.write(); took < 50*time.Millisecond {
				t.Errorf("%+v: a write took only %v", tc, took)
			}
		})
	}
}

// The replica that lacks the write returns first, beside an empty one, and must wait for the third.
func TestWriteOnTwoDisksSurvivesPowerCutAndLossOfOne(t *testing.T) {
	for _, order := range [][3]int{{0, 1, 2}, {1, 0, 2}, {1, 2, 0}} {
		slow := order[0]
		lost := order[1]
		intact := order[2]
		synctest.Test(t, func(t *testing.T) {
			g := newQuorumGroup(t)
			g.writeWithout(slow)
			g.cutPower(lost)
			g.Start(slow)
			g.Start(lost)
			time.Sleep(15 * time.Second)
			g.wantNoPrimary()
			g.Start(intact)
			g.wantRecovered(3)
		})
	}
}

// An operator acts while one disk lacks a write. The power then fails, and a second disk is lost.
func TestOperationsKeepAWriteThatOneDiskLacks(t *testing.T) {
	for name, operate := range map[string]func(ctx context.Context, g *quorumGroup, intact int){
		"lower the floor": func(_ context.Context, g *quorumGroup, _ int) { g.SetMinInSync(1) },
		"lower the floor and kill": func(_ context.Context, g *quorumGroup, intact int) {
			g.SetMinInSync(1)
			g.Kill(intact)
		},
		"lower the level": func(ctx context.Context, g *quorumGroup, _ int) {
			req := &pb.HandoverRequest{Group: "test", Level: pb.Level(understudy.Reflected)}
			if _, err := adminOf(g.t, g.Cluster, 0).Handover(ctx, req); err == nil {
				g.t.Error("the level was lowered although a disk lacks a write")
			}
		},
		"stop": func(ctx context.Context, g *quorumGroup, intact int) { _ = g.Replica(intact).Stop(ctx) },
	} {
		for _, order := range [][3]int{{0, 1, 2}, {1, 0, 2}, {1, 2, 0}} {
			slow := order[0]
			lost := order[1]
			intact := order[2]
			t.Run(fmt.Sprint(name, order), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					g := newQuorumGroup(t)
					g.writeWithout(slow)
					ctx, cancel := context.WithTimeout(t.Context(), 1500*time.Millisecond)
					defer cancel()
					operate(ctx, g, intact)
					<-ctx.Done()
					g.cutPower(lost)
					g.Start(slow)
					g.Start(lost)
					time.Sleep(15 * time.Second)
					g.wantNoPrimary()
					g.Start(intact)
					g.wantRecovered(3)
				})
			})
		}
	}
}

// A failed member stays in-sync while it has one of the two copies, whether it was the primary or
// a backup. The power then fails, and the other copy is lost.
func TestFailedMemberStaysUntilTwoOtherDisksHaveEveryWrite(t *testing.T) {
	for _, order := range [][3]int{{2, 0, 1}, {2, 1, 0}, {0, 1, 2}} {
		slow := order[0]
		failed := order[1]
		lost := order[2]
		synctest.Test(t, func(t *testing.T) {
			g := newQuorumGroup(t)
			g.writeWithout(slow)
			g.Kill(failed)
			time.Sleep(1500 * time.Millisecond)
			if inSync := g.View().InSync; len(inSync) != 3 {
				t.Fatalf("%v: the in-sync set is %v", order, inSync)
			}
			g.cutPower(lost)
			for _, i := range order {
				g.Start(i)
			}
			g.wantRecovered(3)
		})
	}
}

func TestFailoverDoesNotWaitForTheFormerPrimaryOrItsDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newQuorumGroup(t)
		g.Kill(0)
		if took := g.write(); took > 100*time.Millisecond {
			t.Errorf("the failover took %v", took)
		}
		if inSync := g.View().InSync; len(inSync) != 2 {
			t.Errorf("the in-sync set is %v", inSync)
		}
		g.cutPower(1) // both remaining disks have every write
		g.Start(1)
		g.Start(2)
		g.wantRecovered(2)
	})
}

// The former primary is still in-sync during the takeover, which waits for the backups' disks.
func TestFormerPrimaryThatIsCutOffWithItsClientStaysDeposed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newQuorumGroup(t)
		for _, a := range []string{"client", "replica0"} {
			for _, b := range []string{"replica1", "replica2"} {
				g.Network().Partition(simnet.Link{From: a, To: b})
				g.Network().Partition(simnet.Link{From: b, To: a})
			}
		}
		for _, disk := range g.disks[1:] {
			disk.Hang(true)
			time.AfterFunc(3*time.Second, func() { disk.Hang(false) })
		}

		epochs := map[uint64]bool{}
		for range 200 {
			epochs[g.View().Epoch] = true
			time.Sleep(50 * time.Millisecond)
		}
		if view := g.View(); len(epochs) != 2 || len(view.InSync) != 2 {
			t.Errorf("saw %d epochs, and the in-sync set is %v; want one election", len(epochs), view.InSync)
		}
	})
}

// Lowering the floor is no consent to the loss of writes that were acknowledged before.
func TestRecoveryFromOneOfThreeDisksNeedsAnOperator(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newQuorumGroup(t)
		g.cutPower(0, 1)
		for i := range 3 {
			g.Start(i)
		}
		g.SetMinInSync(1)
		time.Sleep(15 * time.Second)
		g.wantNoPrimary()
		if reason := g.Replica(2).Status().NotReadyReason; !strings.Contains(reason, "force-recover") {
			t.Errorf("NotReadyReason = %q", reason)
		}
		recoverFromOneDisk(t, g.Cluster, 2)
		g.wantRecovered(3)
	})
}

// Neither copy counts as a second journal, but no other one can come.
func TestIntactDiskRecoversBesideTwoStaleCopies(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newQuorumGroup(t)
		copies := []*fakedisk.Disk{g.disks[1].Copy(), g.disks[2].Copy()}
		g.write()
		g.disks[0].Fill(true) // forces a checkpoint
		time.Sleep(time.Second)
		g.disks[0].Fill(false)
		g.cutPower()
		copy(g.disks[1:], copies)
		for i := range 3 {
			g.Start(i)
		}
		g.wantRecovered(3)
	})
}

// recoverFromOneDisk makes replica i of three finish its takeover without the others' journals.
func recoverFromOneDisk(t *testing.T, c *understudytest.Cluster, i int) {
	t.Helper()
	conn, err := grpc.NewClient(fmt.Sprintf("passthrough:///replica%d:2", i),
		grpc.WithContextDialer(c.Network().Dialer("operator")),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	for _, lost := range []int{(i + 1) % 3, (i + 2) % 3} {
		req := &pb.ForceRecoverRequest{Group: "test", Replica: fmt.Sprint("replica", lost)}
		if _, err := pb.NewAdminClient(conn).ForceRecover(t.Context(), req); err != nil {
			t.Fatal(err)
		}
	}
}

// A disk that needs 3 s per write is out of the in-sync set until it is fast again.
func TestMemberThatFallsBehindLeavesWithoutFlapping(t *testing.T) {
	for slow := range 2 {
		synctest.Test(t, func(t *testing.T) {
			g := newQuorumGroup(t)
			name := fmt.Sprint("replica", slow)
			g.disks[slow].SetLatency(3 * time.Second)
			changes := 0
			wasInSync := true
			longest := time.Duration(0)
			for range 300 {
				longest = max(longest, g.write())
				if strings.Contains(fmt.Sprint(g.View().InSync), name) != wasInSync {
					changes++
					wasInSync = !wasInSync
				}
				time.Sleep(200 * time.Millisecond)
			}
			if changes != 1 || longest > 200*time.Millisecond {
				t.Errorf("%s left or joined %d times, and the longest call took %v", name, changes, longest)
			}
			g.disks[slow].SetLatency(time.Millisecond)
			g.wantRecovered(3)
		})
	}
}

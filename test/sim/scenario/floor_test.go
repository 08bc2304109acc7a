package scenario

import (
	"context"
	"fmt"
	"io"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// floorGroup is a group for testing the minimum size of the in-sync set. It runs at Stable with
// WithMinInSync(2), unless options override that.
type floorGroup struct {
	*understudytest.Cluster
	t    *testing.T
	conn *grpc.ClientConn
}

// runFloor runs a subtest on a group of n replicas that has acknowledged one write.
func runFloor[R understudytest.Register](
	t *testing.T, name string, n int, register R, test func(*testing.T, floorGroup),
	opts ...understudytest.Option,
) {
	t.Run(name, func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			c := understudytest.New(t, n, register, append([]understudytest.Option{
				understudytest.Logger(verbose), understudytest.Level(understudy.Stable), minInSync(2),
			}, opts...)...)
			g := floorGroup{c, t, c.Dial("client")}
			g.wantCode(g.write(), codes.OK)
			time.Sleep(300 * time.Millisecond)
			test(t, g)
		})
	})
}

func minInSync(n int, more ...replica.Option) understudytest.Option {
	return understudytest.ReplicaOptions(append(more, replica.WithMinInSync(n))...)
}

func inBackground(f func() error) <-chan error {
	done := make(chan error, 1)
	go func() { done <- f() }()
	return done
}

func (g floorGroup) write() <-chan error {
	return inBackground(func() error { _, err := add(g.t.Context(), g.conn, "write"); return err })
}

func (g floorGroup) wantCode(done <-chan error, want codes.Code) {
	g.t.Helper()
	if err := <-done; status.Code(err) != want {
		g.t.Fatalf("call returned %v, want %v", err, want)
	}
}

func (g floorGroup) wantPending(done <-chan error) {
	g.t.Helper()
	select {
	case err := <-done:
		g.t.Fatalf("call returned %v, want it to block below MinInSync", err)
	case <-time.After(3 * time.Second):
	}
}

// wantWrites waits for a number of in-sync replicas, and checks how many writes the group has.
func (g floorGroup) wantWrites(replicas int, want int64) {
	g.t.Helper()
	g.AwaitInSync(replicas)
	time.Sleep(3 * time.Second)
	if got, err := get(g.t.Context(), g.Dial("reader")); got != want || err != nil {
		g.t.Fatalf("group has %d writes (%v), want %d", got, err, want)
	}
}

func (g floorGroup) stall(replicas ...int) (resume func()) {
	for _, i := range replicas {
		g.Network().Pause(hostOf(i))
		g.Link(i).Partition()
	}
	return func() {
		for _, i := range replicas {
			g.Network().Resume(hostOf(i))
			g.Link(i).Heal()
		}
	}
}

func TestRepliesWaitBelowMinInSync(t *testing.T) {
	for name, opts := range map[string][]understudytest.Option{
		"stable":  nil,
		"raised":  {understudytest.Level(understudy.Reflected)},
		"busy":    {understudytest.Load(fakeload.Busy)},
		"crowded": {understudytest.Load(fakeload.Crowded)},
	} {
		for _, failover := range []bool{false, true} {
			runFloor(t, fmt.Sprint(name, "/failover=", failover), 3, registerLedger, func(t *testing.T, g floorGroup) {
				g.conn = g.Dial("raised", grpc.WithDefaultCallOptions(transport.CallLevel(understudy.Stable)))
				g.wantCode(g.write(), codes.OK)
				time.Sleep(200 * time.Millisecond)
				resume := g.stall(1, 2)
				waiting := g.write()
				g.wantPending(waiting)
				g.wantCode(g.write(), codes.Unavailable)
				for _, conn := range []*grpc.ClientConn{g.conn, g.Dial("new")} {
					if n, err := get(t.Context(), conn); status.Code(err) != codes.Unavailable {
						t.Errorf("read returned %d, %v, want Unavailable", n, err)
					}
				}
				if s := g.Replica(0).Status(); len(s.InSync) != 1 || len(g.View().InSync) != 3 {
					t.Errorf("status has %v in-sync and etcd %v, want 1 and 3", s.InSync, g.View().InSync)
				}
				if failover {
					g.Kill(0)
					g.Start(0)
				}
				resume()
				want := int64(3)
				if err := <-waiting; failover && status.Code(err) == codes.Unavailable {
					want-- // the write was lost with the primary, and its retry was refused
				} else if err != nil {
					t.Fatal(err)
				}
				g.wantWrites(3, want)
			}, opts...)
		}
	}
}

func TestStreamOutputWaitsBelowMinInSync(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := floorGroup{t: t, Cluster: understudytest.New(t, 3, registerRoom, understudytest.Logger(verbose),
			understudytest.Level(understudy.Stable), minInSync(2))}
		stream := startChat(t, g.Cluster)
		resume := g.stall(1, 2)
		if err := testservice.Send(stream, "write"); err != nil {
			t.Fatal(err)
		}
		received := inBackground(func() error { _, err := testservice.Receive(stream); return err })
		g.wantPending(received)
		resume()
		g.wantCode(received, codes.OK)
	})
}

// Crashed backups that stay in the in-sync set because of MinInSync block writes, until joining
// replicas replace them under the same name or another.
func TestJoinersReplaceRetainedMembers(t *testing.T) {
	for _, n := range []int{2, 3} {
		for _, how := range []string{"memory", "journal", "lost disk", "new name", "cold"} {
			opts := []understudytest.Option{understudytest.Journals(disks.Sync), minInSync(n)}
			switch how {
			case "memory":
				opts = opts[1:]
			case "cold":
				opts = append(opts, minInSync(n, replica.WithPassive(replica.Cold)))
			}
			runFloor(t, fmt.Sprint(n, "/", how), 3, registerLedger, func(t *testing.T, g floorGroup) {
				g.Crash(1)
				g.Crash(2)
				if n == 2 {
					defer g.Kill(2)
				}
				waiting := g.write()
				for i := 1; i < n; i++ {
					g.wantPending(waiting)
					g.Kill(i)
					joiner := i
					switch how {
					case "lost disk":
						g.LoseDisk(i)
					case "new name":
						joiner = g.AddReplica()
					}
					g.Start(joiner)
					g.AwaitInSync(i + 1)
				}
				g.wantCode(waiting, codes.OK)
				g.wantWrites(n, 2)
			}, opts...)
		}
	}
}

// The group survives the loss of the disk of the replica that went down last.
func TestReplicasStayEligibleBelowMinInSync(t *testing.T) {
	for _, order := range [][]int{{2, 1, 0}, {2, 0, 1}, {0, 1, 2}} {
		for _, graceful := range []bool{false, true} {
			runFloor(t, fmt.Sprint(order, graceful), 3, registerLedger, func(t *testing.T, g floorGroup) {
				for _, i := range order {
					if graceful {
						if err := g.Replica(i).Stop(t.Context()); err != nil {
							t.Fatal(err)
						}
					}
					g.Kill(i)
					time.Sleep(3 * time.Second)
				}
				g.LoseDisk(order[2])
				for i := range 3 {
					g.Start(i)
				}
				g.wantWrites(3, 1)
			}, understudytest.Journals(disks.Sync))
		}
	}
}

// A write is only in the journal of a crashed primary, which may be elected again and execute it.
// The new primary must therefore not reject the client's retry as never executed.
func TestRetryWaitsForRetainedFormerPrimary(t *testing.T) {
	for _, first := range []int{0, 1} {
		for _, lost := range []bool{false, true} {
			runFloor(t, fmt.Sprint(first, lost), 2, registerLedger, func(t *testing.T, g floorGroup) {
				drop(g.Cluster, "replica0", "replica1")
				drop(g.Cluster, "replica0", "client")
				waiting := g.write()
				time.Sleep(100 * time.Millisecond)
				g.Kill(0)
				healLink(g.Cluster, "replica0", "replica1")
				healLink(g.Cluster, "replica0", "client")
				g.wantPending(waiting)
				g.Kill(1)
				if lost {
					g.LoseDisk(1)
				}
				g.Start(first)
				time.Sleep(4 * time.Second)
				g.Start(1 - first)
				g.wantCode(waiting, codes.OK)
				g.wantWrites(2, 2)
			}, understudytest.Journals(disks.Sync))
		}
	}
}

// A successor that is alone does not acknowledge a retried write from its reply log.
func TestRepliesWaitBelowMinInSyncAfterTakeover(t *testing.T) {
	runFloor(t, "memory", 2, registerLedger, func(t *testing.T, g floorGroup) {
		drop(g.Cluster, "replica0", "client")
		waiting := g.write()
		time.Sleep(100 * time.Millisecond)
		g.Kill(0)
		healLink(g.Cluster, "replica0", "client")
		g.wantPending(waiting)
		g.Start(0)
		g.wantCode(waiting, codes.OK)
		g.wantWrites(2, 2)
	})
}

func TestPeerRetainedByTakeoverResumes(t *testing.T) {
	runFloor(t, "memory", 3, registerLedger, func(t *testing.T, g floorGroup) {
		stalled := g.View().InSync[2]
		resume := g.stall(2)
		g.Kill(0)
		time.Sleep(5 * time.Second)
		g.wantCode(g.write(), codes.Unavailable)
		resume()
		g.wantWrites(2, 1)
		if !g.View().IsInSync(stalled) {
			t.Errorf("%v rejoined as a new incarnation, want it to keep its state", stalled)
		}
	})
}

// An unreachable backup stays in the in-sync set because of MinInSync. The primary admits a joiner
// and fails before it evicts that backup, whose log ends before the joiner's snapshot. Either of
// the two may be elected.
func TestTakeoverWithJoinerAndRetainedMember(t *testing.T) {
	for _, loser := range []int{1, 2} {
		runFloor(t, hostOf(loser), 2, registerLedger, func(t *testing.T, g floorGroup) {
			g.Link(1).Partition()
			partition(g.Cluster, "replica0", "replica1")
			drop(g.Cluster, "replica0", "client")
			waiting := g.write()
			g.wantPending(waiting)
			g.Start(g.AddReplica())
			g.AwaitInSync(2)
			time.Sleep(100 * time.Millisecond)
			g.Link(2).Partition()
			g.Kill(0)
			g.Link(3 - loser).Heal()
			g.Primary()
			g.Link(loser).Heal()
			g.wantCode(waiting, codes.OK)
			g.wantWrites(2, 2)
		}, firstPrimaryCannotEvict())
	}
}

func firstPrimaryCannotEvict() understudytest.Option {
	return hookStore(func(host string, s *hookedStore) {
		if host == "replica0" {
			s.remove = func(context.Context, uint64, election.Member) error { return io.ErrClosedPipe }
		}
	})
}

// A lagging backup, kept in sync by MinInSync, is elected while a joiner is down, and starts its
// epoch before the joiner's checkpoint. After both restart, each must not wait for the other to
// become primary.
func TestRestartWithSupersededCheckpoint(t *testing.T) {
	runFloor(t, "journal", 2, registerLedger, func(t *testing.T, g floorGroup) {
		g.Link(1).Partition()
		partition(g.Cluster, "replica0", "replica1")
		drop(g.Cluster, "replica0", "client")
		waiting := g.write()
		g.wantPending(waiting)
		g.Start(g.AddReplica())
		g.AwaitInSync(2)
		g.PowerCut(0, 2)
		g.Link(1).Heal()
		g.Primary()
		time.Sleep(100 * time.Millisecond)
		g.Kill(1)
		g.Start(1)
		g.Start(2)
		g.AwaitInSync(2)
		time.Sleep(15 * time.Second)
		g.wantCode(g.write(), codes.OK)
	}, firstPrimaryCannotEvict(), understudytest.Journals(disks.Sync))
}

// effectLedger counts a side effect for each write.
type effectLedger struct {
	*ledger
	effects *atomic.Int64
}

func (l effectLedger) add(ctx context.Context, name string) (int64, error) {
	_, err := understudy.SideEffect(ctx, "effect", func(context.Context) ([]byte, error) {
		l.effects.Add(1)
		return nil, nil
	})
	if err != nil {
		return 0, err
	}
	return l.ledger.add(ctx, name)
}

// A side effect waits until MinInSync replicas are in sync, without blocking the join that restores
// that number.
func TestSideEffectsWaitBelowMinInSync(t *testing.T) {
	for _, lostDisk := range []bool{false, true} {
		for _, restart := range []bool{false, true} {
			var effects atomic.Int64
			register := func(r grpc.ServiceRegistrar) replica.Snapshotter {
				l := effectLedger{&ledger{}, &effects}
				r.RegisterService(&counterDesc, l)
				return l
			}
			runFloor(t, fmt.Sprint(lostDisk, restart), 2, register, func(t *testing.T, g floorGroup) {
				g.Crash(1)
				waiting := g.write()
				g.wantPending(waiting)
				g.Kill(1)
				if restart {
					g.Kill(0)
					g.Start(0)
					time.Sleep(15 * time.Second)
				}
				if n := effects.Load(); n != 1 {
					t.Fatalf("%d side effects ran, want 1", n)
				}
				if lostDisk {
					g.LoseDisk(1)
				}
				g.Start(1)
				g.wantWrites(2, 2)
			}, understudytest.Journals(disks.Sync))
		}
	}
}

func TestHandoverKeepsRetainedMember(t *testing.T) {
	runFloor(t, "memory", 3, registerLedger, func(t *testing.T, g floorGroup) {
		resume := g.stall(2)
		time.Sleep(time.Second)
		if err := g.Replica(0).Handover(t.Context(), ""); err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * time.Second)
		g.wantCode(g.write(), codes.Unavailable)
		if !inSync(g.Cluster, "replica2") {
			t.Error("replica2 was evicted, leaving fewer than MinInSync replicas")
		}
		resume()
		g.wantWrites(3, 1)
	}, minInSync(3))
}

// Stop waits for a joiner that never finishes. The primary must keep its last backup meanwhile.
func TestStoppingPrimaryKeepsLastBackup(t *testing.T) {
	runFloor(t, "memory", 2, registerLedger, func(t *testing.T, g floorGroup) {
		partition(g.Cluster, "replica1", "replica2") // block the joiner's snapshot transfer
		g.Start(g.AddReplica())
		time.Sleep(200 * time.Millisecond)
		resume := g.stall(1)
		g.Network().Reset("replica0", "replica1")
		time.Sleep(10 * time.Millisecond)
		waiting := g.write()
		ctx, cancel := context.WithTimeout(t.Context(), 900*time.Millisecond)
		defer cancel()
		_ = g.Replica(0).Stop(ctx)
		g.Kill(0)
		g.Kill(2)
		resume()
		g.wantCode(waiting, codes.OK)
		g.wantWrites(1, 2)
	}, minInSync(1))
}

func TestRepeatedEvictionDelaysReadmission(t *testing.T) {
	runFloor(t, "memory", 3, registerLedger, func(t *testing.T, g floorGroup) {
		flap := func() {
			resume := g.stall(2)
			g.AwaitInSync(2)
			resume()
		}
		var seconds []int
		for range 3 {
			flap()
			start := time.Now()
			g.AwaitInSync(3)
			seconds = append(seconds, int(time.Since(start).Seconds()))
			time.Sleep(100 * time.Millisecond)
		}
		if want := []int{0, 5, 10}; !slices.Equal(seconds, want) {
			t.Errorf("readmissions took %v seconds, want %v", seconds, want)
		}
		flap()
		g.Kill(1) // below MinInSync, readmission is not delayed
		time.Sleep(2 * time.Second)
		g.wantCode(g.write(), codes.OK)
	})
}

// The primary and a backup crash together, and the backup is still registered in etcd during the
// election. The new primary must not rely on that backup to satisfy MinInSync, and so must keep the
// former primary in the in-sync set.
func TestFormerPrimaryStaysEligibleAfterDoubleFailure(t *testing.T) {
	runFloor(t, "journal", 3, registerLedger, func(t *testing.T, g floorGroup) {
		g.Crash(2)
		g.Crash(0)
		time.Sleep(3 * time.Second)
		for i := range 3 {
			g.Kill(i)
		}
		if !inSync(g.Cluster, "replica0") {
			t.Fatal("replica0 was removed from the in-sync set although the group was below MinInSync")
		}
		g.LoseDisk(1)
		g.LoseDisk(2)
		for i := range 3 {
			g.Start(i)
		}
		time.Sleep(5 * time.Second)
		recoverFromOneDisk(t, g.Cluster, 0) // the only disk left may have been the slowest
		g.wantWrites(3, 1)
	}, understudytest.Journals(disks.Sync))
}

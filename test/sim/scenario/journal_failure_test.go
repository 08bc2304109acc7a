package scenario

import (
	"bytes"
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/snapshot"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	disks "github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// diskGroup is a group of three counters at Stable. A replica that starts opens its entry in disks,
// or has no journal if that is nil.
type diskGroup struct {
	*understudytest.Cluster
	t     *testing.T
	disks map[string]*fakedisk.Disk
	log   logRecorder
}

func newDiskGroup(t *testing.T, d disks.Durability, opts ...replica.Option) *diskGroup {
	return newDiskGroupOf(t, registerCounter, d, opts...)
}

// newDiskGroupOf is like newDiskGroup for another service.
func newDiskGroupOf[R understudytest.Register](
	t *testing.T, register R, d disks.Durability, opts ...replica.Option,
) *diskGroup {
	g, journals := newDisks(t, d)
	g.Cluster = understudytest.New(t, 3, register, understudytest.Level(understudy.Stable), g.log.option(),
		understudytest.ReplicaOptions(opts...), journals)
	return g
}

// newDisks returns a diskGroup without a cluster, and the option that gives a cluster its disks.
func newDisks(t *testing.T, d disks.Durability) (*diskGroup, understudytest.Option) {
	g := &diskGroup{t: t, disks: map[string]*fakedisk.Disk{}}
	for i := range 3 {
		g.replaceDisk(i, d)
	}
	t.Cleanup(func() {
		for i := range 3 {
			g.replaceDisk(i, disks.InMemory)
		}
	})
	return g, understudytest.EachReplica(func(host string) []replica.Option {
		if g.disks[host] == nil {
			return nil
		}
		return []replica.Option{replica.WithJournal(g.disks[host].Open())}
	})
}

func (g *diskGroup) disk(i int) *fakedisk.Disk { return g.disks[fmt.Sprint("replica", i)] }

// replaceDisk gives the next process of replica i an empty disk, or none for InMemory.
func (g *diskGroup) replaceDisk(i int, d disks.Durability) {
	if old := g.disk(i); old != nil {
		old.Crash()
	}
	host := fmt.Sprint("replica", i)
	delete(g.disks, host)
	if d != disks.InMemory {
		g.disks[host] = fakedisk.New(d, time.Millisecond)
	}
}

func (g *diskGroup) wantAdd(conn *grpc.ClientConn, want int) {
	g.t.Helper()
	ctx, cancel := context.WithTimeout(g.t.Context(), time.Minute)
	defer cancel()
	if n, err := add(ctx, conn, "x"); int(n) != want || err != nil {
		g.t.Fatalf("add() = %d, %v; want %d", n, err, want)
	}
}

// failAllDuringCall makes all journals fail at the write of a call.
func (g *diskGroup) failAllDuringCall(conn *grpc.ClientConn) {
	for i := range 3 {
		g.disk(i).Hang(true)
	}
	ctx, cancel := context.WithTimeout(g.t.Context(), 100*time.Millisecond)
	defer cancel()
	_, _ = add(ctx, conn, "y")
	for i := range 3 {
		g.disk(i).Break()
	}
	time.Sleep(10 * time.Second)
}

// hangAll makes all disks hang, or respond again.
func (g *diskGroup) hangAll(hang bool) {
	for i := range 3 {
		g.disk(i).Hang(hang)
	}
}

// saveSnapshot returns a snapshot of replica i, for which it aborts streams.
func (g *diskGroup) saveSnapshot(i int) []byte {
	g.t.Helper()
	var file bytes.Buffer
	stream, err := adminOf(g.t, g.Cluster, i).SaveSnapshot(g.t.Context(),
		&pb.SaveSnapshotRequest{Group: "test", AbortStreams: true})
	if err == nil {
		err = snapshot.ReceiveChunks(&file, stream.Recv)
	}
	wantOutcome(g.t, err, "")
	return file.Bytes()
}

// rescue saves a snapshot from replica i, and restores the group from it on new disks.
func (g *diskGroup) rescue(i int) {
	g.t.Helper()
	snapshot := g.saveSnapshot(i)
	for i := range 3 {
		g.Kill(i)
		g.replaceDisk(i, disks.Sync)
	}
	time.Sleep(5 * time.Second) // the registrations expire
	g.Start(0)
	time.Sleep(time.Second)
	wantOutcome(g.t, restoreSnapshot(g.t, g.Cluster, snapshot), "")
}

func TestReplicasKeepTheirStateIfAllJournalsFail(t *testing.T) {
	for _, order := range [][]int{{0, 1, 2}, {2, 1, 0}} {
		synctest.Test(t, func(t *testing.T) {
			g := newDiskGroup(t, disks.Sync)
			conn := g.Dial("client")
			g.wantAdd(conn, 1)
			ctx, cancel := context.WithTimeout(t.Context(), 2*time.Second)
			defer cancel()
			inFlight := make(chan error, 1)
			for k, i := range order {
				g.disk(i).Break()
				if k == 1 { // two journals would suffice
					go func() { _, err := add(ctx, conn, "x"); inFlight <- err }()
				}
				time.Sleep(490 * time.Millisecond) // a journal notices a deleted directory within a second
			}
			if <-inFlight == nil {
				t.Error("a write succeeded although at most one journal has it")
			}
			time.Sleep(time.Minute)
			for i := range 3 {
				if s := g.Replica(i).Status(); !strings.Contains(s.NotReadyReason, "its journal has failed") {
					t.Fatalf("replica %d is %v: %s; want it to keep running", i, s.Role, s.NotReadyReason)
				}
				g.log.want(t, "level=ERROR", "snapshot save", fmt.Sprint("replica=replica", i))
			}
			ctx, cancel = context.WithTimeout(t.Context(), time.Second)
			defer cancel()
			if _, err := add(ctx, conn, "x"); status.Code(err) != codes.Unavailable ||
				!strings.Contains(err.Error(), "journal has failed") {
				t.Errorf("got error %v, want Unavailable because of the journal", err)
			}
			g.rescue(0)
			if n, err := add(t.Context(), g.Dial("another"), "x"); n < 2 || n > 3 || err != nil {
				t.Errorf("add() = %d, %v; want 2, or 3 with the write whose outcome was unknown", n, err)
			}
		})
	}
}

func TestLastReplicaWithFailedJournalSavesSnapshot(t *testing.T) {
	for mode, opts := range map[string][]replica.Option{
		"active": nil, "warm": {replica.WithPassive(replica.Warm)}, "cold": {replica.WithPassive(replica.Cold)},
	} {
		for _, elected := range []bool{false, true} {
			t.Run(fmt.Sprintf("%s/elected=%v", mode, elected), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					g := newDiskGroup(t, disks.Sync, opts...)
					g.wantAdd(g.Dial("client"), 1)
					g.Kill(2)
					g.disk(1).Hang(true)
					g.Crash(0)
					if elected { // the write of the epoch's start is the one that fails
						g.Kill(0)
						g.Primary()
					}
					g.disk(1).Break()
					time.Sleep(10 * time.Second)
					g.rescue(1)
					g.wantAdd(g.Dial("another"), 2)
				})
			})
		}
	}
}

// No primary is left that could order the end of a stream that cannot be saved.
func TestBackupWithFailedJournalAbortsStreamsForSnapshot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newDiskGroupOf(t, registerRoom, disks.Sync)
		conn := g.Dial("client")
		for _, method := range []string{"Talk", "Upload"} {
			stream, err := openStream(t.Context(), conn, method)
			wantOutcome(t, err, "")
			wantOutcome(t, testservice.Send(stream, "ann"), "")
		}
		time.Sleep(time.Second)
		g.Kill(2)
		g.disk(1).Break()
		g.Crash(0)
		time.Sleep(10 * time.Second)
		g.rescue(1)
		if got := g.State(0).(*testservice.Room).Lines(); !slices.Equal(got, []string{"ann comes", "ann is gone"}) {
			t.Errorf("the restored chat has the lines %q, want ann to have come and gone", got)
		}
	})
}

// The backups cannot acknowledge the write that was in flight, for which the joiner must not wait.
func TestWorkingDisksRescueAGroupWhoseJournalsHaveAllFailed(t *testing.T) {
	for _, floor := range []int{1, 2} {
		t.Run(fmt.Sprint(floor), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newDiskGroup(t, disks.Sync, replica.WithMinInSync(floor))
				conn := g.Dial("client")
				g.wantAdd(conn, 1)
				g.failAllDuringCall(conn)
				g.restartWith(2, disks.Sync)
				for i := range 2 {
					if reason := g.Replica(i).Status().NotReadyReason; strings.Contains(reason, "journal has failed") {
						t.Fatalf("replica %d still waits for a replacement: %s", i, reason)
					}
				}
				wantOutcome(t, g.AwaitExit(0), "the disk is broken")
				g.restartWith(1, disks.Sync)
				g.wantAdd(conn, 2)
			})
		})
	}
}

func TestEvictedReplicaWithFailedJournalKeepsTheLastCopy(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newDiskGroup(t, disks.Sync)
		g.wantAdd(g.Dial("client"), 1)
		g.Kill(2)
		g.Network().Partition(simnet.Link{From: "replica1", To: "replica0"})
		g.disk(1).Break()
		g.AwaitInSync(1)
		g.Kill(0)
		time.Sleep(10 * time.Second)
		g.rescue(1)
		g.wantAdd(g.Dial("another"), 2)
	})
}

// The recovered replica cannot serve. Its takeover waits for a journal that may be newer, or it
// lacks a write that is only in its peer's memory.
func TestReplicaWithFailedJournalOutlivesARecoveryThatCannotServe(t *testing.T) {
	for reason, idle := range map[string]time.Duration{
		"journals may be newer": time.Second, "lacks entries that replica2 has": 0,
	} {
		t.Run(reason, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newDiskGroup(t, disks.Async)
				g.wantAdd(g.Dial("client"), 1)
				time.Sleep(idle)
				g.disk(2).Break()
				for i := range 2 {
					g.Crash(i)
					g.disk(i).CutPower()
				}
				g.Kill(0)
				g.Kill(1)
				time.Sleep(3 * time.Second)
				g.Start(1)
				time.Sleep(20 * time.Second)
				if got := g.Replica(1).Status().NotReadyReason; !strings.Contains(got, reason) {
					t.Errorf("the recovered replica reports %q, want %q", got, reason)
				}
				g.rescue(2)
				g.wantAdd(g.Dial("another"), 2)
			})
		})
	}
}

// The side effect must not run, because no journal has its request. Its handler locks the state.
func TestPrimaryWithFailedJournalSavesSnapshotDespiteWaitingSideEffect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var effects atomic.Int32
		g := newDiskGroupOf(t, registerHooked(func(h *hooked) {
			h.handle = func(ctx context.Context, name string) (int64, error) {
				_, err := understudy.SideEffect(ctx, "effect", func(context.Context) ([]byte, error) {
					effects.Add(1)
					return nil, nil
				})
				if err != nil {
					return 0, err
				}
				return h.ledger.add(ctx, name)
			}
		}), disks.Sync)
		conn := g.Dial("client")
		g.wantAdd(conn, 1)
		g.failAllDuringCall(conn)
		g.rescue(0)
		if n := effects.Load(); n != 1 {
			t.Errorf("%d side effects ran, want only that of the first call", n)
		}
		g.wantAdd(g.Dial("another"), 2)
	})
}

func TestBackupWithFailedJournalAndNoStoreDoesNotBlockCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newDiskGroup(t, disks.Sync, replica.WithMinInSync(2))
		conn := g.Dial("client")
		g.wantAdd(conn, 1)
		g.Link(2).Partition()
		g.disk(2).Break()
		began := time.Now()
		g.wantAdd(conn, 2)
		if time.Since(began) > 5*time.Second {
			t.Errorf("the call took %v, want at most 5s", time.Since(began))
		}
		g.Link(2).Heal()
		wantOutcome(t, g.AwaitExit(2), "the disk is broken")
	})
}

// No backup can be elected without the store, so the primary keeps its state and refuses writes.
func TestPrimaryWithFailedJournalRefusesWritesUntilTheStoreReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newDiskGroup(t, disks.Sync)
		conn := g.Dial("client")
		g.wantAdd(conn, 1)

		for i := range 3 {
			g.Link(i).Partition()
		}
		g.disk(0).Break()
		time.Sleep(10 * time.Second)
		_, err := add(t.Context(), conn, "x")
		if status.Code(err) != codes.Unavailable || !strings.Contains(err.Error(), "journal has failed") {
			t.Errorf("got error %v, want Unavailable because of the journal", err)
		}
		g.log.want(t, "journal has failed and no other replica can serve", "store_err=", "repair the election store")

		for i := range 3 {
			g.Link(i).Heal()
		}
		wantOutcome(t, g.AwaitExit(0), "the disk is broken")
		g.wantAdd(conn, 2) // the refused write was not executed
	})
}

func TestReplicaWithFailedJournalExitsOnceAnotherCanServe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newDiskGroup(t, disks.Sync)
		g.SetMinInSync(1)
		conn := g.Dial("client")
		g.Kill(1)
		g.Kill(2)
		g.wantAdd(conn, 1)
		g.disk(0).Break()
		time.Sleep(10 * time.Second)
		g.Start(1)
		time.Sleep(10 * time.Second)
		g.wantAdd(conn, 2)
		wantOutcome(t, g.AwaitExit(0), "the disk is broken")
	})
}

func TestReplicasKeepTheirStateIfAllDisksHang(t *testing.T) {
	for _, fails := range []bool{true, false} {
		t.Run(fmt.Sprint("fails=", fails), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newDiskGroup(t, disks.Sync)
				conn := g.Dial("client")
				g.wantAdd(conn, 1)
				for i := range 3 {
					g.disk(i).Hang(true)
				}
				ctx, cancel := context.WithTimeout(t.Context(), 20*time.Second)
				defer cancel()
				if _, err := add(ctx, conn, "y"); err == nil {
					t.Error("a write succeeded although no journal has it")
				}
				for i := range 3 {
					g.disk(i).Hang(fails)
					if fails {
						g.disk(i).Break()
					}
				}
				time.Sleep(10 * time.Second)
				if fails {
					g.rescue(0)
				}
				g.wantAdd(g.Dial("another"), 2)
			})
		})
	}
}

// The recovered replica had the slowest disk, so the last copy of a write is in its peer's memory.
func TestReplicaWithFailedJournalOutlivesARecoveryFromTheSlowestDisk(t *testing.T) {
	for _, failed := range []int{0, 2} { // the primary and a backup
		t.Run(fmt.Sprint(failed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newQuorumGroup(t)
				g.writeWithout(1)
				g.disks[failed].Break()
				g.disks[1].CutPower()
				g.disks[1].Hang(false)
				g.PowerCut(1, 2-failed)
				time.Sleep(3 * time.Second)
				g.Start(1)
				time.Sleep(20 * time.Second)
				g.disks[2-failed].Crash()
				g.disks[2-failed] = fakedisk.New(disks.Sync, time.Millisecond)
				g.Start(2 - failed)
				time.Sleep(20 * time.Second)
				ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
				defer cancel()
				if n, err := add(ctx, g.Dial("another"), "x"); n != g.accepted+1 || err != nil {
					t.Errorf("add() = %d, %v; want %d", n, err, g.accepted+1)
				}
				wantOutcome(t, g.AwaitExit(failed), "the disk is broken")
			})
		})
	}
}

func TestPrimaryWithHungDiskAdmitsItsReplacement(t *testing.T) {
	for _, durability := range []disks.Durability{disks.Sync, disks.Async} {
		for _, floor := range []int{1, 2} {
			t.Run(fmt.Sprint(durability, floor), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					g := newDiskGroup(t, durability, replica.WithMinInSync(floor))
					conn := g.Dial("client")
					g.wantAdd(conn, 1)
					time.Sleep(time.Second)
					g.disk(0).Hang(true)
					ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
					defer cancel()
					_, _ = add(ctx, conn, "y") // its outcome does not matter
					g.Kill(1)
					g.Kill(2)
					time.Sleep(10 * time.Second)
					if reason := g.Replica(0).Status().NotReadyReason; !strings.Contains(reason, "the disk hangs") {
						t.Errorf("the primary reports %q, want it not to be ready because of its disk", reason)
					}
					g.Start(1)
					g.Start(2)
					time.Sleep(5 * time.Second) // calls fail until the primary is replaced
					g.wantAdd(g.Dial("another"), 2)
				})
			})
		}
	}
}

func TestLonePrimaryRefusesWritesOnlyWhileItsDiskHangs(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newDiskGroup(t, disks.Sync, replica.WithMinInSync(1))
		conn := g.Dial("client")
		g.Kill(1)
		g.Kill(2)
		g.wantAdd(conn, 1)
		g.disk(0).Hang(true)
		for _, want := range []string{"deadline", "journal has failed"} {
			ctx, cancel := context.WithTimeout(t.Context(), 7*time.Second)
			_, err := add(ctx, conn, "y")
			cancel()
			wantOutcome(t, err, want)
		}
		g.disk(0).Hang(false)
		time.Sleep(time.Second)
		if reason := g.Replica(0).Status().NotReadyReason; reason != "" {
			t.Errorf("the primary is not ready: %s", reason)
		}
		g.wantAdd(conn, 2)
	})
}

func TestNestedCallResumesWhenHungDisksRespond(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g, journals := newDisks(t, disks.Sync)
		g.Cluster, _ = newTiers(t, understudy.Stable, journals)
		conn := g.Dial("client")
		g.wantAdd(conn, 1)
		g.hangAll(true)
		time.AfterFunc(10*time.Second, func() { g.hangAll(false) })
		g.wantAdd(conn, 2)
	})
}

// The backup aborts the streams outside the log, so its state differs from the primary's.
func TestBackupThatAbortedStreamsForSnapshotRejoinsWhenItsDiskResponds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newDiskGroupOf(t, registerRoom, disks.Sync)
		conn := g.Dial("client")
		var streams []grpc.ClientStream
		for _, method := range []string{"Talk", "Upload"} {
			stream, err := openStream(t.Context(), conn, method)
			wantOutcome(t, err, "")
			wantOutcome(t, testservice.Send(stream, "ann"), "")
			streams = append(streams, stream)
		}
		time.Sleep(time.Second)
		g.hangAll(true)
		wantOutcome(t, testservice.Send(streams[0], "hello"), "")
		time.Sleep(7 * time.Second)
		g.saveSnapshot(1)
		g.hangAll(false)
		time.Sleep(time.Minute)
		got := g.State(1).(*testservice.Room).Lines()
		if want := g.State(0).(*testservice.Room).Lines(); !slices.Equal(got, want) {
			t.Errorf("the backup has the lines %q, and the primary %q", got, want)
		}
		if reason := g.Replica(1).Status().NotReadyReason; reason != "" {
			t.Errorf("the backup is not ready: %s", reason)
		}
	})
}

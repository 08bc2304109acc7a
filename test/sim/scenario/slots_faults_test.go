package scenario

import (
	"context"
	"errors"
	"io"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	disks "github.com/understudy-rpc/understudy/journal"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// replacePrimary kills the primary and lets it join again.
func (s shard) replacePrimary() {
	i := s.Primary()
	s.Kill(i)
	s.Start(i)
	time.Sleep(3 * time.Second)
	s.AwaitInSync(2)
}

// cutPower restarts both replicas from their disks. It replaces the client, whose session may end.
func (s shard) cutPower() {
	s.PowerCut(0, 1)
	s.Start(0)
	s.Start(1)
	s.admin()
	s.conn = s.Dial("new-client")
}

func TestSlotsSurviveFaultAfterEachStep(t *testing.T) {
	transfer := func(s shard) {
		s.replacePrimary()
		s.replacePrimary() // both replicas now have their state from a checkpoint
	}
	restart := func(s shard) {
		for _, i := range []int{1 - s.Primary(), s.Primary()} {
			_ = s.Replica(i).Stop(context.Background()) // writes a checkpoint; the last one returns an error
		}
		s.cutPower()
	}
	passive := func(s replica.Standby) understudytest.Option {
		return understudytest.EachReplica(func(string) []replica.Option {
			return []replica.Option{replica.WithPassive(s)}
		})
	}
	for name, tc := range map[string]struct {
		fault func(shard)
		opt   understudytest.Option
	}{
		"transfer": {transfer, understudytest.Level(understudy.Reflected)},
		"warm":     {transfer, passive(replica.Warm)},
		"cold":     {transfer, passive(replica.Cold)},
		"sync":     {shard.cutPower, understudytest.Journals(disks.Sync)},
		"async":    {shard.cutPower, understudytest.Journals(disks.Async)},
		"restart":  {restart, understudytest.Journals(disks.Sync)},
	} {
		t.Run(name, func(t *testing.T) {
			withShards(t, func(t *testing.T, a, b shard) {
				k := slotsOf("k", 2)
				tc.fault(a)
				a.wantOnce("id", "k", "add:1 timer:add:2", "1")
				mustSucceed(t, a.cedeTo(b, k))
				tc.fault(a)
				a.wantMoved("k")
				mustSucceed(t, b.install(a.export(k)))
				tc.fault(b)
				mustSucceed(t, a.drop(k))
				tc.fault(a)
				a.wantMoved("k")
				a.want(rowsRun, "other", "add:o", "o")
				b.wantMoved("other")
				time.Sleep(time.Second)
				b.wantOnce("id", "k", "add:1 timer:add:2", "1")
				b.want(rowsGet, "k", "", "12")
				a.wantNoMismatch()
				b.wantNoMismatch()
			}, tc.opt)
		})
	}
}

// isolateBackup cuts the links between the replicas.
func (s shard) isolateBackup() (links []simnet.Link) {
	x := s.Replica(0).Status().Name
	y := s.Replica(1).Status().Name
	links = []simnet.Link{{From: x, To: y}, {From: y, To: x}}
	for _, l := range links {
		s.Network().Partition(l)
	}
	return links
}

// afterStoreRead is long enough for a primary to verify itself with the store, and too short for it
// to evict a silent backup. A call that exceeds it has therefore waited for that backup.
const afterStoreRead = 380 * time.Millisecond

func TestSlotsCallsWaitForTheBackups(t *testing.T) {
	const beforeEviction = 50 * time.Millisecond
	t.Run("cede", func(t *testing.T) {
		withShards(t, func(t *testing.T, a, b shard) {
			admin := a.admin()
			a.isolateBackup()
			for _, call := range []func(context.Context) error{
				func(ctx context.Context) error {
					_, err := admin.CedeSlots(ctx,
						&pb.CedeSlotsRequest{Group: a.name, Slots: slotsOf("k", 2), To: b.name})
					return err
				},
				func(ctx context.Context) error {
					_, err := admin.GetShard(ctx, &pb.GetShardRequest{Group: a.name})
					return err
				},
				func(ctx context.Context) error {
					stream, err := admin.ExportSlots(ctx, &pb.ExportSlotsRequest{Group: a.name, Slots: slotsOf("k", 2)})
					if err == nil {
						_, err = stream.Recv()
					}
					return err
				},
			} {
				ctx, cancel := context.WithTimeout(t.Context(), beforeEviction)
				wantStatus(t, call(ctx), codes.DeadlineExceeded)
				cancel()
			}
		})
	})
	t.Run("get", func(t *testing.T) {
		withShards(t, func(t *testing.T, a, b shard) {
			admin := a.admin()
			a.isolateBackup()
			ctx, cancel := context.WithTimeout(t.Context(), afterStoreRead)
			defer cancel()

			ceding, stop := context.WithTimeout(ctx, 10*time.Millisecond)
			defer stop()
			_, err := admin.CedeSlots(ceding, &pb.CedeSlotsRequest{Group: a.name, Slots: slotsOf("k", 2), To: b.name})
			wantStatus(t, err, codes.DeadlineExceeded)

			_, err = admin.GetShard(ctx, &pb.GetShardRequest{Group: a.name})
			wantStatus(t, err, codes.DeadlineExceeded)
		})
	})
	t.Run("install", func(t *testing.T) {
		withShards(t, func(t *testing.T, a, b shard) {
			mustSucceed(t, a.cedeTo(b, slotsOf("k", 2)))
			chunks := a.export(slotsOf("k", 2))
			finish := b.beginInstall()
			b.isolateBackup()
			time.AfterFunc(beforeEviction, func() { b.Crash(0) })
			wantStatus(t, finish(chunks...), codes.Unavailable)
			b.Reap(0)
		})
	})
}

// A retry must get the reply of the first attempt, whatever has happened to the slot since.
func TestSlotsRetryGetsTheLoggedReply(t *testing.T) {
	// lose starts a call whose reply does not reach the client before a failover.
	lose := func(s shard, between func()) error {
		s.want(rowsAll, "unused", "", "")
		s.Network().Partition(simnet.Link{From: s.Replica(0).Status().Name, To: s.name[len("test."):] + "-client"})
		result := make(chan error)
		go func() {
			_, err := s.call(time.Minute, rowsRun, "k", "add:1")
			result <- err
		}()
		time.Sleep(100 * time.Millisecond)
		between()
		s.Kill(0)
		return <-result
	}
	t.Run("executed", func(t *testing.T) {
		withShards(t, func(t *testing.T, a, b shard) {
			mustSucceed(t, lose(a, func() { a.moveTo(b, slotsOf("k", 2)) }))
			b.want(rowsGet, "k", "", "1")
		})
	})
	t.Run("moved", func(t *testing.T) {
		withShards(t, func(t *testing.T, a, b shard) {
			a.moveTo(b, slotsOf("unused", 2))
			if err := lose(b, func() { a.moveTo(b, slotsOf("k", 2)) }); !isMoved(err) {
				t.Errorf("the call returned %v, want Moved", err)
			}
			b.want(rowsGet, "k", "", "")
		})
	})
}

// wantSuspended checks that the group serves k, with the given row, only after an adoption.
func (s shard) wantSuspended(row string) {
	s.t.Helper()
	s.admin()
	s.conn = s.Dial("new-client")
	s.wantMoved("k")
	if st := s.Replica(s.Primary()).Status().Shard; st.Owned != 0 {
		s.t.Errorf("status: %+v", st)
	}
	mustSucceed(s.t, s.adopt(slotsOf("k", 10)))
	time.Sleep(time.Second)
	s.want(rowsGet, "k", "", row)
}

func (s shard) restartEmpty() {
	s.PowerCut(0, 1)
	time.Sleep(3 * time.Second)
	for i := range 2 {
		s.LoseDisk(i)
		s.Start(i)
	}
	time.Sleep(time.Second)
}

func TestSlotsAreSuspendedByRestore(t *testing.T) {
	withShards(t, func(t *testing.T, a, b shard) {
		a.want(rowsAll, "k,gone", "add:1 timerfor:k", "11")
		file, err := saveSnapshot(t, a.Cluster, false)
		mustSucceed(t, err)
		a.moveTo(b, slotsOf("gone", 2))
		a.restartEmpty()
		mustSucceed(t, restoreSnapshot(t, a.Cluster, file))
		a.AwaitInSync(2)
		a.Kill(0)
		a.wantSuspended("1t")
		a.wantMoved("gone")
		mustSucceed(t, a.drop(slotsOf("gone", 1)))
		if size := a.get().GetSizes()[slot.Of("gone")]; size != 0 {
			t.Errorf("the stale slot still has %d bytes", size)
		}
	}, understudytest.Journals(disks.Sync))
}

func TestSlotsAreSuspendedByForcedRecovery(t *testing.T) {
	withShards(t, func(t *testing.T, a, _ shard) {
		a.want(rowsRun, "k", "add:1", "1")
		time.Sleep(time.Second)
		a.PowerCut(0, 1)
		time.Sleep(5 * time.Second) // the registrations expire
		a.Start(1)
		for a.Replica(1).Status().Role != replica.RoleTakingOver {
			time.Sleep(100 * time.Millisecond)
		}
		_, err := adminOf(t, a.Cluster, 1).ForceRecover(t.Context(),
			&pb.ForceRecoverRequest{Group: a.name, Replica: "a-replica0"})
		mustSucceed(t, err)
		a.wantSuspended("1")
	}, understudytest.Journals(disks.Async))
}

// The power fails again as soon as the store has lost its evidence that the journal is stale, which
// is before the primary has suspended its slots.
func TestSlotsAreSuspendedByInterruptedForcedRecovery(t *testing.T) {
	for name, force := range map[string]func(shard){
		"without a peer": func(a shard) {
			a.PowerCut(0, 1)
			time.Sleep(5 * time.Second) // the registrations expire
			a.Start(1)
			for a.Replica(1).Status().Role != replica.RoleTakingOver {
				time.Sleep(100 * time.Millisecond)
			}
			admin := adminOf(a.t, a.Cluster, 1)
			go func() { // awaitView checks the result
				_, _ = admin.ForceRecover(a.t.Context(), &pb.ForceRecoverRequest{Group: a.name, Replica: "a-replica0"})
			}()
			a.awaitView(func(s election.State) bool { return len(s.InSync) == 1 })
		},
		"below the watermark": func(a shard) {
			a.Kill(0)
			time.Sleep(5 * time.Second)
			a.PowerCut(1)
			stale := a.View()
			stale.Watermark.OrderNum += 100
			mustSucceed(a.t, a.Store().Client(a.name).SetWatermark(a.t.Context(), stale.Watermark))
			time.Sleep(5 * time.Second)
			a.Start(1)
			time.Sleep(2 * time.Second)
			admin := adminOf(a.t, a.Cluster, 1)
			go func() { // awaitView checks the result
				_, _ = admin.ForceRecover(a.t.Context(), &pb.ForceRecoverRequest{Group: a.name, AcceptStale: true})
			}()
			a.awaitView(func(s election.State) bool { return s.Epoch > stale.Epoch })
		},
	} {
		t.Run(name, func(t *testing.T) {
			withShards(t, func(t *testing.T, a, _ shard) {
				a.want(rowsRun, "k", "add:1", "1")
				time.Sleep(time.Second)
				force(a)
				a.PowerCut(1)
				time.Sleep(5 * time.Second)
				a.Start(1)
				a.wantSuspended("1")

				// The recovery is over, so the next primary keeps the slots.
				a.PowerCut(1)
				a.Start(1)
				a.admin()
				a.conn = a.Dial("last-client")
				a.want(rowsGet, "k", "", "1")
			}, understudytest.Journals(disks.Async))
		})
	}
}

// The watermark precedes the move, so only the copy itself shows that the journal may be stale.
func TestSlotsAreSuspendedByRecoveryFromCopy(t *testing.T) {
	var disk *fakedisk.Disk
	withShards(t, func(t *testing.T, a, b shard) {
		a.want(rowsRun, "k", "add:1", "1")
		a.Kill(0)
		time.Sleep(5 * time.Second)
		copied := disk.Copy()
		t.Cleanup(func() { copied.Crash() })
		a.moveTo(b, slotsOf("k", 2))
		a.PowerCut(1)
		disk.Crash()
		time.Sleep(5 * time.Second)
		disk = copied
		a.Start(1)
		a.admin()
		a.conn = a.Dial("new-client")
		a.wantMoved("k")
		a.Kill(1)
	}, understudytest.Journals(disks.Sync), understudytest.EachReplica(func(host string) []replica.Option {
		if host != "a-replica1" {
			return nil
		}
		if disk == nil {
			disk = fakedisk.New(disks.Sync, 0)
		}
		return []replica.Option{replica.WithJournal(disk.Open())}
	}))
}

// slowClearStore delays the requests that clear Group.Forced.
type slowClearStore struct{ election.Election }

func (s slowClearStore) Configure(ctx context.Context, seen election.State, setting record.Setting) error {
	if setting == record.Forced(false) {
		select {
		case <-time.After(500 * time.Millisecond):
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return s.Election.Configure(ctx, seen, setting)
}

// A successor that found Group.Forced set would suspend the slots that the operator has adopted.
func TestSlotsStayAdoptedAfterForcedRecovery(t *testing.T) {
	withShards(t, func(t *testing.T, a, _ shard) {
		a.want(rowsRun, "k", "add:1", "1")
		a.Kill(0)
		time.Sleep(5 * time.Second)
		a.PowerCut(1)
		mustSucceed(t, a.Store().Client(a.name).Configure(t.Context(), a.View(), record.Forced(true)))
		a.Start(1)
		mustSucceed(t, a.adopt(slotsOf("k", 10)))
		a.PowerCut(1)
		a.Start(1)
		a.admin()
		a.conn = a.Dial("new-client")
		a.want(rowsGet, "k", "", "1")
	}, understudytest.Journals(disks.Sync), understudytest.WrapElection(
		func(_ string, e election.Election) election.Election { return slowClearStore{e} }))
}

// awaitView returns as soon as the group's record satisfies cond.
func (s shard) awaitView(cond func(election.State) bool) {
	ctx, cancel := context.WithTimeout(s.t.Context(), time.Minute)
	defer cancel()
	for view := range s.Store().Client(s.name).Watch(ctx) {
		if cond(view) {
			return
		}
	}
	s.t.Fatalf("the group's record stayed at %+v", s.View())
}

// The first shard runs without WithShard, so only the store shows that its successor is a shard.
func TestSlotsReplacedFirstShardOwnsNothing(t *testing.T) {
	for name, row := range map[string]string{"replaced": "", "restored": "1"} {
		t.Run(name, func(t *testing.T) {
			withRows(t, func(t *testing.T, g *rowGroup) {
				first := shard{g, "test"}
				first.want(rowsRun, "k", "add:1", "1")
				unsharded, err := saveSnapshot(t, g.Cluster, false)
				mustSucceed(t, err)
				mustSucceed(t, g.Store().Client("test").SetShardMap(t.Context(),
					election.ShardMap{Version: 1, Groups: []string{"test"}, Owners: make([]uint8, election.Slots)}))
				mustSucceed(t, first.adopt(allSlots(1)))
				first.restartEmpty()
				if name == "restored" {
					err = restoreSnapshot(t, g.Cluster, unsharded)
				} else {
					_, err = adminOf(t, g.Cluster, 0).ReplaceGroup(t.Context(),
						&pb.ReplaceGroupRequest{Group: "test", Replaces: g.View().Group.ID})
				}
				mustSucceed(t, err)
				if s := g.Replica(0).Status().Shard; s == nil || s.Owned != 0 {
					t.Fatalf("status: %+v", s)
				}
				mustSucceed(t, first.adopt(slotsOf("k", 10)))
				g.conn = g.Dial("new-client")
				first.want(rowsGet, "k", "", row)
			}, understudytest.Journals(disks.Sync))
		})
	}
}

// deposeSilently cuts the primary off from its two backups and the store, but not from the
// operator. It returns once a backup serves, which is long before the former primary's lease ends.
func (s shard) deposeSilently() {
	s.t.Helper()
	primary := s.Primary()
	s.Link(primary).Partition()

	var backups []pb.AdminClient
	for _, i := range []int{(primary + 1) % 3, (primary + 2) % 3} {
		backups = append(backups, adminOf(s.t, s.Cluster, i))
		refuseBoth(s.Cluster, s.Replica(primary).Status().Name, s.Replica(i).Status().Name)
	}

	for attempt := range 50 {
		if _, err := backups[attempt%2].GetShard(s.t.Context(), &pb.GetShardRequest{Group: s.name}); err == nil {
			return
		}
		time.Sleep(10 * time.Millisecond)
	}
	s.t.Fatal("no backup serves within half a lease")
}

// The successor's outbox is not paused. A save that trusted the deposed primary could have a call
// both in its sender's outbox and executed at its receiver, and a restore would repeat that call.
func TestDeposedPrimaryWithLeaseConfirmsNothing(t *testing.T) {
	withShards(t, func(t *testing.T, a, _ shard) {
		a.Start(a.AddReplica())
		a.AwaitInSync(3)
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()

		admin := a.admin()
		pause, err := admin.PauseOutbox(ctx)
		mustSucceed(t, err)
		confirmPause := func() error {
			_ = pause.Send(&pb.PauseOutboxRequest{Group: a.name}) // Recv has the error
			_, err := pause.Recv()
			return err
		}
		mustSucceed(t, confirmPause())

		a.deposeSilently()
		var calls sync.WaitGroup
		calls.Go(func() {
			if confirmPause() == nil {
				t.Error("the deposed primary has confirmed that the outbox is paused")
			}
		})
		calls.Go(func() {
			if _, err := admin.GetShard(ctx, &pb.GetShardRequest{Group: a.name, Fence: true}); err == nil {
				t.Error("the deposed primary has confirmed a fence")
			}
		})
		calls.Go(func() {
			if _, err := admin.Inspect(ctx, &pb.InspectRequest{Group: a.name}); err == nil {
				t.Error("the deposed primary has reported its rows as current")
			}
		})
		calls.Go(func() {
			letters, err := admin.DeadLetters(ctx, &pb.DeadLettersRequest{Group: a.name})
			if err == nil {
				_, err = letters.Recv()
			}
			if errors.Is(err, io.EOF) {
				t.Error("the deposed primary has reported that there are no dead letters")
			}
		})
		calls.Wait()
	})
}

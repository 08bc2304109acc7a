package scenario

import (
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/fakedisk"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

// restart stops replica i gracefully, and waits until it is ready with release r.
func (d *deployment) restart(r release, i int) {
	d.t.Helper()
	d.stop(i)
	d.start(r, i)
	d.awaitReady(i)
}

// schedule sets timers that call Add after timerDelay, and List after twice that time.
func (d *deployment) schedule() {
	d.t.Helper()
	if _, err := d.call("List", "schedule"); err != nil {
		d.t.Fatal(err)
	}
}

// startSlowEffect returns while the primary is inside a side effect.
func (d *deployment) startSlowEffect() {
	go func() { _, _ = d.call("Add", "slow") }()
	time.Sleep(300 * time.Millisecond)
}

func TestReleaseWithoutPendingTimerIsRefused(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDeployment(t, 2, disks.Sync)
		d.schedule()
		d.Stop(1)
		d.start(release{"2", "drops"}, 1)
		wantOutcome(t, d.AwaitExit(1), "has rows, but this release does not declare it")
		d.start(release1, 1)
		time.Sleep(3 * timerDelay)
		d.wantGuests("Late")
	})
}

func TestReleaseReplayDetectsRejectedTimer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDeployment(t, 1, disks.Sync)
		d.schedule()
		time.Sleep(time.Second)
		d.PowerCut(0)
		d.start(release{"2", "drops"}, 0)
		time.Sleep(3 * time.Second)
		if d.Replica(0).Status().Quarantine == "" {
			t.Error("the replay lost a timer, and the replica is not quarantined")
		}
	})
}

func TestQuarantineAppliesToRestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		old := fakedisk.New(disks.Sync, time.Millisecond)
		r := release{"2", "lowers"}
		defer old.Crash()
		d := newDeployment(t, 2, disks.Sync)
		d.options = []replica.Option{replica.WithJournal(old.Open())}
		d.restart(r, 1)
		d.add(2*time.Second, "Ann") // the primary's checkpoint leaves nothing to replay
		group := d.View().Group.ID
		d.Kill(1)
		d.Kill(0)
		old.Crash()
		time.Sleep(5 * time.Second)
		empty := fakedisk.New(disks.Sync, time.Millisecond)
		defer empty.Crash()
		d.options = []replica.Option{replica.WithJournal(empty.Open())}
		d.start(r, 1)
		restored := d.RestoreJournal(1, old.Open())
		time.Sleep(3 * time.Second)
		if q := d.Replica(1).Status().Quarantine; !strings.Contains(q, "/guests.Add/Do") || d.View().Group.ID != group {
			t.Fatalf("quarantine = %q; want the mismatch, and the old group", q)
		}
		wantCause(t, restored(), "quarantined", "/guests.Add/Do")
		d.promote(1)
		d.conn = d.Dial("another")
		d.wantGuests("Ann")
		d.Kill(1) // stop the replica before the test's cleanup shuts down its disk
	})
}

// A faulty passive backup reports the same version as the primary, so it detects that its output
// differs only when it replays the log after its election.
func TestQuarantinedPrimaryHandsOverInsideSideEffect(t *testing.T) {
	for _, minInSync := range []int{1, 2} {
		for _, standby := range []replica.Standby{replica.Warm, replica.Cold} {
			for faulty := 1; faulty <= 2; faulty++ { // either backup may win the election
				t.Run(fmt.Sprint(minInSync, standby, faulty), func(t *testing.T) {
					synctest.Test(t, func(t *testing.T) {
						d := newDeployment(t, 3, disks.Sync, replica.WithPassive(standby),
							replica.WithMinInSync(minInSync))
						d.restart(release{"1", "lowers"}, faulty)
						d.add(time.Second, "Ann")
						d.startSlowEffect()
						d.Kill(0)
						d.wantGuests("Ann slow")
						d.awaitReady(1, 2)
						d.start(release1, 0)
						d.awaitReady(0)
						d.stop(0, 3-faulty)
						d.start(release1, 0)
						d.awaitReady(0)
						d.wantGuests("Ann slow")
						if n := d.effects.Load(); n != 1 {
							t.Errorf("%d side effects, want 1", n)
						}
					})
				})
			}
		}
	}
}

func TestQuarantinedPrimaryPerformsNoSideEffect(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDeployment(t, 1, disks.Sync)
		d.add(time.Second, "Ann")
		d.startSlowEffect()
		d.PowerCut(0)
		d.start(release{"1", "lowers"}, 0)
		d.wantRefusal(0)
		d.promote(0)
		d.wantGuests("ann slow")
		if n := d.effects.Load(); n != 1 {
			t.Errorf("%d side effects, want 1", n)
		}
	})
}

func TestReleaseWritesNoCheckpointBeforeComparison(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		d := newDeployment(t, 2, disks.Sync)
		d.restart(release{"2", "lowers"}, 1)
		d.wantGuests("")
		go func() { _, _ = d.call("Add", "Tardy") }() // the backup finishes long before the primary
		time.Sleep(300 * time.Millisecond)
		d.stop(1)
		time.Sleep(5 * time.Second)
		d.start(release1, 1) // continues from its own journal
		d.awaitReady(1)
		time.Sleep(time.Second)
		if s := d.Replica(1).Status(); s.FirstMismatch != nil {
			t.Errorf("the journal held the faulty release's state: %+v", s.FirstMismatch)
		}
		d.PowerCut(0)
		d.wantGuests("Tardy")
	})
}

func TestQuarantinedBackupCountsTowardsMinInSync(t *testing.T) {
	for _, promote := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			d := newDeployment(t, 2, disks.Sync, replica.WithMinInSync(2))
			d.restart(release{"2", "lowers"}, 1)
			d.add(2*time.Second, "Ann")
			d.add(time.Second, "bob")
			d.PowerCut(0)
			d.wantRefusal(1)
			if promote {
				d.promote(1)
			}
			d.start(release1, 0)
			d.awaitReady(0)
			time.Sleep(time.Second)
			d.wantGuests("Ann bob")
		})
	}
}

func TestStaleDirectoryDefersToQuarantinedPeer(t *testing.T) {
	for _, minInSync := range []int{1, 2} {
		for _, promote := range []bool{false, true} {
			t.Run(fmt.Sprint(minInSync, promote), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					disk := fakedisk.New(disks.Sync, 0)
					floor := replica.WithMinInSync(minInSync)
					defer disk.Crash()
					d := newDeployment(t, 2, disks.Sync, floor)
					r := release{"2", "lowers"}
					d.options = []replica.Option{floor, replica.WithJournal(disk.Open())}
					d.restart(release1, 1)
					stale := disk.Snapshot()
					defer stale.Crash()
					d.add(31*time.Second, "Ann") // wait long enough for a checkpoint to include this write
					d.add(time.Second, "Bob")
					d.PowerCut(0, 1)
					time.Sleep(3 * time.Second)
					d.options = []replica.Option{floor, replica.WithJournal(stale.Open())}
					d.start(release1, 1)
					d.options = []replica.Option{floor}
					d.start(r, 0)
					_ = d.acceptReplay(0) // the replay finds a mismatch
					time.Sleep(15 * time.Second)
					if got, err := d.call("List", ""); err == nil {
						t.Fatalf("List returned %q, want the group to refuse calls", got)
					}
					want := "Ann Bob"
					if promote {
						d.promote(0)
						want = "Ann bob"
					} else {
						d.stop(0)
						time.Sleep(15 * time.Second) // longer than a takeover waits for an absent peer
						d.start(release1, 0)
					}
					d.awaitReady(0, 1)
					d.wantGuests(want)
					d.Kill(1) // stop the replica before the test's cleanup shuts down its disk
				})
			})
		}
	}
}

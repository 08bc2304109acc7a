package losses

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/election/record"
)

// loseRecord deletes the shop's record. The other groups share the store, and keep theirs.
func (d *deployment) loseRecord() { d.shop.Store().Delete(d.shop.Group()) }

// reattach runs the command at a replica, once that has noticed the loss of the record.
func (d *deployment) reattach(at int, without ...int) error {
	time.Sleep(registrationsExpire)
	var names []string
	for _, i := range without {
		names = append(names, host(i))
	}
	return d.shop.Replica(at).Reattach(d.t.Context(), names...)
}

// reattachWithoutPrimary continues with a backup that has not learned of its eviction.
func (d *deployment) reattachWithoutPrimary() {
	d.shop.Link(1).Partition()
	d.isolate(1)
	time.Sleep(5 * time.Second)
	d.runWork()
	d.crash(0)
	d.loseRecord()
	d.shop.Link(1).Heal()
	d.heal(1)
	d.must(d.reattach(1, 0))
	d.startEmpty(0)
}

// One replica of three cannot have served alone.
func TestReattachWithoutOneOfThreeHoldsNothingBack(t *testing.T) {
	t.Parallel()
	for dead, role := range []string{"primary", "backup"} {
		t.Run(role, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				d := deploy(t, way{isExact: true}, true, false)
				d.beginWork()
				d.loseRecord()
				d.crash(dead)
				d.runWork()
				d.must(d.reattach(1-dead, dead))
				if d.shop.View().Group.Forced {
					t.Error("the record marks a forced recovery")
				}
				d.startEmpty(dead)
				d.hastenTasks()
				time.Sleep(40 * time.Second)

				if letters := d.deadLetters(); len(letters) > 0 {
					t.Errorf("the group has held back %q", letters)
				}
				for _, k := range kinds {
					d.check(k) // this also needs the slots, which nobody has adopted
				}
			})
		})
	}
}

// A primary cannot tell a dead backup from one that has succeeded it, and has then run its work.
func TestPrimaryWithPendingWorkRefusesReattach(t *testing.T) {
	t.Parallel()
	remedies := []struct {
		name     string
		replicas int
		follow   func(*deployment)
	}{
		{"stop the primary", 3, func(d *deployment) {
			d.shop.Stop(0)
			d.must(d.reattach(2, 0, 1))
		}},
		{"re-create the group", 2, func(d *deployment) {
			d.shop.Stop(0)
			old := d.disks[0]
			defer old.Crash()
			d.loseDisk(0)
			d.must(d.shop.RestoreJournal(0, old.Open())())
		}},
	}
	for _, remedy := range remedies {
		t.Run(remedy.name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				d := deploy(t, way{replicas: remedy.replicas, isExact: true}, false, false)
				store := d.shop.Store().Client(d.shop.Group())
				d.must(store.Configure(t.Context(), d.shop.View(), record.MinInSync(1)))
				d.beginWork()
				d.loseRecord()
				d.crash(1)
				d.runWork()

				err := d.reattach(0, 1)
				if err == nil || !strings.Contains(err.Error(), "pending work") {
					t.Fatalf("Reattach = %v, want a refusal", err)
				}
				remedy.follow(d)
				d.shop.Primary()
				time.Sleep(40 * time.Second)

				if len(d.deadLetters()) == 0 {
					t.Error("nothing was held back")
				}
				if d.shop.View().Group.Forced {
					t.Error("the next failover would hold back work again")
				}
			})
		})
	}
}

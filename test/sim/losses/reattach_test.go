package losses

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/election/record"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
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

// reattachAfterLoweredFloor continues with two backups that still know a floor of 2. Their primary
// has served alone meanwhile.
func (d *deployment) reattachAfterLoweredFloor() {
	backups := []int{1, 2}
	for _, i := range backups {
		d.shop.Link(i).Partition()
		d.isolate(i)
	}
	d.must(d.shop.Store().Client(d.shop.Group()).Configure(d.t.Context(), d.shop.View(), record.MinInSync(1)))
	time.Sleep(5 * time.Second)
	d.runWork()
	d.crash(0)
	d.loseRecord()

	for _, i := range backups {
		d.shop.Link(i).Heal()
		d.heal(i)
	}
	d.must(d.reattach(1, 0))
	d.startEmpty(0)
}

// loseSuccessors cuts off the first replicas of the shop, lets the others succeed them and run the
// work, and then loses those together with the record. Both sides have run the work that became due
// before the old primary's lease expired.
func (d *deployment) loseSuccessors(successors ...int) {
	others := []string{"client1"}
	for _, i := range successors {
		others = append(others, host(i))
	}

	var links []simnet.Link
	cutOff := len(d.disks) - len(successors)
	for i := range cutOff {
		d.shop.Link(i).Partition()
		for _, other := range others {
			links = append(links, simnet.Link{From: host(i), To: other}, simnet.Link{From: other, To: host(i)})
		}
	}
	for _, l := range links {
		d.shop.Network().Partition(l)
	}

	for began := time.Now(); d.shop.View().Primary.Name == host(0); time.Sleep(time.Second) {
		if time.Since(began) > time.Minute {
			d.t.Fatal("the primary has no successor")
		}
	}
	time.Sleep(5 * time.Second) // the successor evicts the others
	d.runWork()
	d.crash(successors...)
	d.loseRecord()

	for i := range cutOff {
		d.shop.Link(i).Heal()
	}
	for _, l := range links {
		d.shop.Network().Heal(l)
	}
}

// reattachWithoutSuccessor continues with a primary that has not learned of its successor.
func (d *deployment) reattachWithoutSuccessor() {
	d.loseSuccessors(1)
	d.must(d.reattach(0, 1))
	d.startEmpty(1)
}

// reattachAtCutOffBackup continues with a backup that has the last entries of a deposed primary.
func (d *deployment) reattachAtCutOffBackup() {
	d.must(d.shop.Store().Client(d.shop.Group()).Configure(d.t.Context(), d.shop.View(), record.MinInSync(1)))
	d.loseSuccessors(2)
	d.crash(0)
	d.must(d.reattach(1, 0, 2))
	d.startEmpty(0, 2)
}

// reattachAndRestart restarts a deposed primary while its takeover waits for a second log.
func (d *deployment) reattachAndRestart() {
	d.loseSuccessors(1, 2)
	d.must(d.reattach(0, 1, 2))
	d.shop.Stop(0)
	d.disks[0].Crash()
	time.Sleep(registrationsExpire)
	d.shop.Start(0)
	time.Sleep(15 * time.Second)
	d.must(d.shop.ForceRecover(1, 2))
	d.startEmpty(1, 2)
}

// The survivors cannot know whether the lost replica has served alone, even if it is one of three.
func TestReattachWithoutOneOfThreeHoldsBackWork(t *testing.T) {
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
				d.startEmpty(dead)
				d.adopt()
				time.Sleep(40 * time.Second)

				if len(d.deadLetters()) == 0 {
					t.Error("the group has held nothing back")
				}
				for _, k := range kinds {
					got := d.outcome(k)
					if max(got.steps, got.payments, got.posts, got.ownPosts) > 1 {
						t.Errorf("%s: got %+v, want nothing twice", k.name, got)
					}
				}
			})
		})
	}
}

// The primary's takeover from itself must keep its clients, and must end at every level of safety.
func TestPrimaryServesAgainAfterReattachWithoutItsBackups(t *testing.T) {
	t.Parallel()
	for _, w := range []way{
		{name: "one of two", replicas: 2},
		{name: "one of two, in memory", replicas: 2, isInMemory: true},
		{name: "two of three", replicas: 3},
		{name: "two of three, with quorum commit", replicas: 3, hasQuorum: true},
	} {
		t.Run(w.name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				d := deploy(t, w, false, false)
				d.client = d.dial(d.shop)
				conn := d.dial(d.shop)
				d.must(call(t.Context(), conn, "Add", "key"))

				backups := []int{1, 2}[:w.replicas-1]
				d.loseRecord()
				d.crash(backups...)
				d.must(d.reattach(0, backups...))
				if w.hasQuorum {
					time.Sleep(15 * time.Second)
					d.must(d.shop.ForceRecover(backups...))
				}
				d.startEmpty(backups...)

				d.must(call(t.Context(), conn, "Add", "key"))
				if got := d.count(d.shop, "key"); got != 2 {
					t.Errorf("the count is %d, want 2", got)
				}
				if d.shop.View().Group.Forced {
					t.Error("the next failover would hold back work again")
				}

				var changes []string // of the primary
				for _, e := range d.shop.Replica(0).Status().Events {
					if e.Kind != replica.EventJoin && e.Kind != replica.EventEviction {
						changes = append(changes, fmt.Sprint(e.Kind, " ", e.Replica, e.From))
					}
				}
				want := []string{"creation " + host(0), fmt.Sprint(replica.EventReattach, " ", host(0))}
				if !slices.Equal(changes, want) {
					t.Errorf("got the events %q, want %q", changes, want)
				}
			})
		})
	}
}

// An elected replica has read the record already, and may lose the store while it waits for a peer.
func TestReattachDuringATakeoverHoldsBackWork(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		d := deploy(t, way{replicas: 2}, false, false)
		d.beginWork()
		old := d.disks[1].Copy() // a copied journal makes the takeover wait for the other one
		d.runWork()
		d.crash(0, 1)
		d.disks[1] = old
		time.Sleep(registrationsExpire)
		d.shop.Start(1)
		time.Sleep(15 * time.Second)

		d.loseRecord()
		d.must(d.reattach(1, 0))
		d.must(d.shop.ForceRecover(0))
		d.startEmpty(0)
		d.adopt()
		time.Sleep(40 * time.Second)
		for _, k := range kinds {
			d.check(k)
		}
	})
}

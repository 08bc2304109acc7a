package losses

import (
	"context"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// upgrade restarts replicas with another release, one at a time.
func (d *deployment) upgrade(version string, replicas ...int) {
	for _, i := range replicas {
		d.shop.Stop(i)
		d.disks[i].Crash()
		d.shop.StartRelease(i, d.release(version))
		d.shop.AwaitInSync(len(d.disks))
	}
}

// restartAll starts the stopped replicas with a release, and waits for their election.
func (d *deployment) restartAll(version string) {
	for i := range d.disks {
		d.shop.StartRelease(i, d.release(version))
	}
	time.Sleep(registrationsExpire)
}

func (d *deployment) promote(i int, force bool) error {
	ctx, cancel := context.WithTimeout(d.t.Context(), time.Minute)
	defer cancel()
	return d.shop.Replica(i).Promote(ctx, force)
}

// longestLog returns the replica that an operator must promote after a crash of all. One with a
// shorter log would yield to it.
func (d *deployment) longestLog() (longest int) {
	for i := range d.disks {
		if d.shop.Replica(i).Status().Ordered > d.shop.Replica(longest).Status().Ordered {
			longest = i
		}
	}
	return longest
}

// promoteMismatch accepts the replay at replica i, and then the mismatch that it must reveal.
func (d *deployment) promoteMismatch(i int) {
	if d.promote(i, false) == nil {
		d.t.Fatal("the replay has found no mismatch")
	}
	d.must(d.promote(i, false))
}

// checkOut calls Checkout, and returns at the instant at which the provider receives its payment.
func (d *deployment) checkOut() {
	go func() { _ = call(d.t.Context(), d.client, "Checkout", checkout) }() // its client may be killed

	// Another call makes the journals write the last entry of Checkout before its checksum exists.
	time.AfterFunc(checkoutDuration/2, func() { _ = call(d.t.Context(), d.client, "Add", "other") })

	select {
	case <-d.checkoutPaid.Done():
	case <-time.After(time.Minute):
		d.t.Fatal("the checkout has not paid")
	}
}

// promoteByForce is the planned upgrade, while a client is calling. The backups have just replaced
// their states, so they wait before they do that again.
func (d *deployment) promoteByForce() {
	d.runWork()
	d.checkOut()
	close(d.checkoutAnswered)
	time.Sleep(5 * time.Millisecond)
	d.must(d.promote(1, true))
	d.upgrade(d.way.backupVersion, 0)
}

// promoteSurvivor continues with a backup at which Checkout still waits for a side effect.
func (d *deployment) promoteSurvivor() {
	d.runWork()
	d.checkOut()
	d.promoteAfterCrash()
}

// upgradeWithPausedClients is the planned upgrade as its guide describes it.
func (d *deployment) upgradeWithPausedClients() {
	d.crash()
	d.runWork()
	time.Sleep(10 * time.Second)
	d.must(d.promote(1, true))
	d.upgrade(d.way.backupVersion, 0)
}

// promotePassive continues with a backup that executes the work only after its primary has failed.
func (d *deployment) promotePassive() {
	d.runWork()
	d.promoteAfterCrash()
}

// promoteAfterCrash replaces the primary when only quarantined backups are left.
func (d *deployment) promoteAfterCrash() {
	d.crash(0)
	time.Sleep(registrationsExpire)
	d.must(d.promote(1, false))
	d.loseDisk(0)
	d.shop.StartRelease(0, d.release(d.way.backupVersion))
	d.shop.AwaitInSync(len(d.disks))
}

func (d *deployment) promoteAfterReplay() {
	d.runWork()
	d.crash(0, 1, 2)
	d.restartAll(renamesAll)
	d.promoteMismatch(d.longestLog())
	d.shop.AwaitInSync(len(d.disks))
}

// promoteDuringRestore restores a complete journal with a release that replays it differently.
func (d *deployment) promoteDuringRestore() {
	d.runWork()
	d.crash(0, 1, 2)
	old := d.disks[0]
	defer old.Crash()

	// The restore starts replica 0 with the release that it has run last.
	for i := range d.disks {
		d.loseDisk(i)
		d.shop.StartRelease(i, d.release(renamesAll))
	}
	d.crash(0, 1, 2)
	if d.shop.RestoreJournal(0, old.Open())() == nil {
		d.t.Fatal("the restore has not stopped")
	}
	d.promoteMismatch(0)
	d.startEmpty(1, 2)
}

// acceptReplay cuts the power before any journal has the checksum of the entry that has started the
// last payment. Its replay then differs, but finds no mismatch.
func (d *deployment) acceptReplay() {
	d.runWork()
	time.Sleep(time.Second)
	d.checkOut()
	d.crash(0, 1, 2)
	d.restartAll(renamesCheckout)
	d.must(d.promote(d.longestLog(), false))
	d.shop.AwaitInSync(len(d.disks))
}

// skipCall skips a call that has once completed, and on which the key of a later payment depends.
func (d *deployment) skipCall() {
	d.runWork()
	d.must(call(d.t.Context(), d.client, "NextSeries", checkout))
	d.checkOut()
	time.Sleep(time.Second)
	d.crash(0, 1, 2)

	crashed := d.skipNextSeries()
	quarantined := d.superviseUntil(crashed, func(s replica.Status) bool { return s.Quarantine != "" })
	d.must(d.promote(quarantined, true))
	d.shop.AwaitInSync(len(d.disks))
}

// skipUnverifiedCall is like skipCall, but the power fails before any journal has the checksum of
// that call. The replay then finds no mismatch, and the group serves without a promotion.
func (d *deployment) skipUnverifiedCall() {
	d.runWork()
	time.Sleep(time.Second)
	d.skipAfterCalls("Linger", "NextSeries")
}

// skipUnverifiedEnd is like skipUnverifiedCall, but the journals have the checksum of the call's
// first step, which has made a side effect.
func (d *deployment) skipUnverifiedEnd() {
	d.runWork()
	time.Sleep(time.Second)
	d.mu.Lock()
	d.seriesWait = 15 * time.Millisecond
	d.mu.Unlock()
	d.skipAfterCalls("NextSeries", "Linger")
}

// skipAfterCalls begins calls of the given methods and a checkout, cuts the power once that has
// paid, and skips NextSeries.
func (d *deployment) skipAfterCalls(names ...string) {
	keys := map[string]string{"Linger": "slow call", "NextSeries": checkout}
	for _, name := range names {
		go func() { _ = call(d.t.Context(), d.client, name, keys[name]) }() // its client is killed
		time.Sleep(10 * time.Millisecond)
	}
	d.checkOut()
	d.crash(0, 1, 2)

	d.superviseUntil(d.skipNextSeries(), func(s replica.Status) bool { return s.Role == replica.RolePrimary })
	d.shop.AwaitInSync(len(d.disks))
}

// skipNextSeries restarts the replicas into a crash loop, and skips the call that causes it. It
// returns the channel that receives each replica that crashes.
func (d *deployment) skipNextSeries() <-chan int {
	crashed := make(chan int, len(d.disks))
	d.mu.Lock()
	d.crashProcess = func(name string) {
		i := slices.Index([]string{host(0), host(1), host(2)}, name)
		d.shop.Crash(i)
		d.disks[i].Crash()
		crashed <- i
		<-d.t.Context().Done()
	}
	d.mu.Unlock()
	d.restartAll(original)

	poisoned := d.superviseUntil(crashed, func(s replica.Status) bool { return s.Poison.ID != "" })
	entry := d.shop.Replica(poisoned).Status().Poison.ID
	d.must(d.shop.Store().Client(d.shop.Group()).Skip(d.t.Context(), entry, true))
	return crashed
}

// superviseUntil restarts the replicas that crash, and returns the first whose status matches.
func (d *deployment) superviseUntil(crashed <-chan int, matches func(replica.Status) bool) int {
	for timeout := time.After(10 * time.Minute); ; {
		select {
		case i := <-crashed:
			d.shop.Kill(i)
			d.shop.Start(i)
		case <-timeout:
			d.t.Fatal("no replica has reached the expected status")
		case <-time.After(100 * time.Millisecond):
			for i := range d.disks {
				if matches(d.shop.Replica(i).Status()) {
					return i
				}
			}
		}
	}
}

// The calls and tasks that were pending while the replicas still agreed are not in doubt.
func TestPromotionHoldsBackNoOlderWork(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		d := deploy(t, way{isExact: true}, false, false)
		d.beginWork()
		d.checkOut()
		d.crash(0, 1, 2)
		d.runWork()
		d.restartAll(renamesCheckout)
		d.must(d.promote(d.longestLog(), false))
		d.adopt()
		time.Sleep(40 * time.Second)

		if letters := d.deadLetters(); len(letters) != 1 || d.paid(checkout) != 1 {
			t.Errorf("got the dead letters %q and %d payments, want one of each", letters, d.paid(checkout))
		}
		for _, k := range kinds {
			d.check(k)
		}
	})
}

// A timer that is not due yet is in doubt only if the former primary has fired one that the
// promoted replica does not have.
func TestPromotionHoldsBackALaterTimerOnlyIfItMayHaveFired(t *testing.T) {
	t.Parallel()
	for name, crashAfter := range map[string]time.Duration{"fired": 2 * time.Second, "not fired": time.Second / 2} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				d := deploy(t, way{}, false, false)
				d.client = d.dial(d.shop)
				d.must(call(t.Context(), d.client, "Remind", reminder))
				time.Sleep(crashAfter)
				d.crash(0, 1, 2)
				d.restartAll(renamesAll)
				d.promoteMismatch(d.longestLog())
				time.Sleep(laterReminder)

				if got := d.outcome(kind{name: reminder}); got != (outcome{1, 1, 1, 1}) {
					t.Errorf("got %+v, want one of each", got)
				}
			})
		})
	}
}

// A joiner cannot know that its donor's replay is in doubt. If it were admitted without the marks,
// and the donor then failed, the joiner would take over and pay again.
func TestJoinerIsAdmittedOnlyWithTheMarksOfAnAcceptedReplay(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const joiner = 3
		d := deploy(t, way{replicas: 4}, false, false)
		d.shop.Stop(joiner)
		d.disks[joiner].Crash()
		d.loseDisk(joiner)
		d.client = d.dial(d.shop)
		time.Sleep(time.Second)
		d.checkOut()
		d.crash(0, 1, 2)
		d.restartAll(renamesCheckout)

		// The new primary logs the marks once its backups have synced its log, when the joiner has
		// its state. The marks take longer to arrive than the store takes to admit the joiner.
		donor := d.longestLog()
		for i, disk := range d.disks {
			if i != donor && i != joiner {
				disk.SetLatency(2 * time.Second)
			}
			d.shop.Network().Slow(simnet.Link{From: host(donor), To: host(i)}, 20*time.Millisecond)
		}
		go func() { _ = d.promote(donor, false) }() // the donor is killed
		d.awaitView(func(v election.State) bool {
			return slices.ContainsFunc(v.InSync, func(m election.Member) bool { return m.Name == host(joiner) })
		})
		for i := range d.disks { // what is still in flight is lost
			d.shop.Network().Reset(host(donor), host(i))
		}
		d.crash(donor)

		d.shop.Primary()
		time.Sleep(40 * time.Second)
		if letters := d.deadLetters(); len(letters) != 1 || d.paid(checkout) != 1 {
			t.Errorf("got the dead letters %q and %d payments, want one of each", letters, d.paid(checkout))
		}
	})
}

// awaitView returns within a millisecond of the store's first state that matches.
func (d *deployment) awaitView(matches func(election.State) bool) {
	d.t.Helper()
	for deadline := time.Now().Add(time.Minute); !matches(d.shop.View()); time.Sleep(time.Millisecond) {
		if time.Now().After(deadline) {
			d.t.Fatalf("the store still has the state %+v", d.shop.View())
		}
	}
}

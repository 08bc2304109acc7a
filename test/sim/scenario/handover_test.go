package scenario

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	disks "github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// longest returns the highest latency among the calls that began at or after since.
func (l *load) longest(since time.Duration) (longest time.Duration) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for _, m := range l.calls {
		if m.began >= since {
			longest = max(longest, m.end-m.began)
		}
	}
	return longest
}

// Repeated handovers neither fail nor noticeably delay calls, even after a client has crashed.
// Every replica stays in-sync without rejoining.
func TestHandoversFailNoCall(t *testing.T) {
	forEachLevel(t, 2, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose),
			passive(7*k))
		l := startLoad(t, c, 4, time.Duration(200+k*93)*time.Microsecond)
		time.Sleep(5 * time.Millisecond)
		c.Network().Kill("client3")
		_ = l.conns[3].Close()
		before := c.View().InSync
		for i := range 7 {
			from := c.Primary()
			to := (from + 1 + i%2) % 3
			ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
			if err := c.Replica(from).Handover(ctx, fmt.Sprintf("replica%d", to)); err != nil {
				t.Errorf("handover %d failed: %v", i, err)
			}
			cancel()
			if got := c.Primary(); got != to {
				t.Errorf("handover %d: primary is replica%d, want replica%d", i, got, to)
			}
			if got := c.Replica(from).Status().Role; got != replica.RoleBackup {
				t.Errorf("handover %d: replica%d has role %s, want backup", i, from, got)
			}
			time.Sleep(20 * time.Millisecond)
		}
		if after := c.View().InSync; fmt.Sprint(after) != fmt.Sprint(before) {
			t.Errorf("in-sync set changed from %v to %v", before, after)
		}
		t.Logf("the longest call took %v", l.longest(5*time.Millisecond))
		if took := l.longest(5 * time.Millisecond); took > 10*time.Millisecond {
			t.Errorf("a call took %v, want at most 10ms", took)
		}
		l.finish()
		l.forget("client3", true)
		l.c.AwaitExecuted()
		l.check(allExcept(3))
	})
}

// runHandover performs a handover under load and injects fault at the k-th message to or from the
// given host, or never if k is 0. It returns the number of such messages until the successor was
// serving.
func runHandover(t *testing.T, level understudy.Level, host string, k int, fault func(c *understudytest.Cluster)) (
	c *understudytest.Cluster, l *load, seen int,
) {
	c = understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
	l = startLoad(t, c, 2, 200*time.Microsecond)
	time.Sleep(150 * time.Millisecond) // let heartbeats report the backups' progress
	count := atMessage(c, func(l simnet.Link) bool { return l.From == host || l.To == host }, k, func() { fault(c) })
	ended := make(chan error, 1)
	go func() {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		defer cancel()
		ended <- c.Replica(0).Handover(ctx, "replica1")
	}()
	for range 500 {
		time.Sleep(20 * time.Microsecond)
		if c.Replica(1).Status().Role == replica.RolePrimary && c.View().Primary.Name == "replica1" {
			break
		}
	}
	seen = count()
	time.Sleep(3 * time.Millisecond)
	if err := <-ended; k == 0 && err != nil {
		t.Errorf("Handover: %v", err)
	}
	return c, l, seen
}

// The primary, its successor or the third replica crashes at each of its messages during a
// handover.
func TestCrashDuringHandoverLosesNothing(t *testing.T) {
	stride := 11
	if testing.Short() {
		stride = 23
	}
	stride = sampleSetting("UNDERSTUDY_EVERY", stride)
	for _, level := range levels {
		for i := range 3 {
			victim := fmt.Sprintf("replica%d", i)
			count := 0
			t.Run(fmt.Sprintf("%v/%s/none", level, victim), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					var l *load
					_, l, count = runHandover(t, level, victim, 0, nil)
					l.settle(allExcept(3))
				})
			})
			for k := 1; k <= count; k += stride {
				t.Run(fmt.Sprintf("%v/%s/%d", level, victim, k), func(t *testing.T) {
					t.Parallel()
					synctest.Test(t, func(t *testing.T) {
						c, l, _ := runHandover(t, level, victim, k, func(c *understudytest.Cluster) { c.Crash(i) })
						c.Reap(i)
						l.settle(allExcept(3, i))
					})
				})
			}
		}
	}
}

// The handover transaction is delayed, so it races with the primary's attempt to resolve its
// outcome. If it does not commit, the primary keeps serving. No call is lost in either case.
func TestHandoverOfUnknownOutcome(t *testing.T) {
	forEachLevel(t, 6, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
		l := startLoad(t, c, 3, 300*time.Microsecond)
		time.Sleep(150 * time.Millisecond)
		release := c.Link(0).HoldNext()
		ended := make(chan error, 1)
		go func() { ended <- c.Replica(0).Handover(t.Context(), "replica1") }()
		time.Sleep(time.Duration(k*k) * 170 * time.Microsecond)
		release()
		err := <-ended
		time.Sleep(5 * time.Millisecond)
		if want := map[bool]int{true: 1, false: 0}[err == nil]; c.Primary() != want {
			t.Errorf("primary is replica%d, but Handover returned %v", c.Primary(), err)
		}
		if took := l.longest(150 * time.Millisecond); took > 20*time.Millisecond {
			t.Errorf("a call took %v, want at most 20ms", took)
		}
		l.settle(allExcept(3))
	})
}

// If the store becomes unreachable during a handover, calls wait for it and none fails.
func TestHandoverDuringStoreOutage(t *testing.T) {
	forEachLevel(t, 8, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
		l := startLoad(t, c, 2, time.Millisecond)
		time.Sleep(150 * time.Millisecond)
		ended := make(chan error, 1)
		go func() { ended <- c.Replica(0).Handover(t.Context(), "") }()
		time.Sleep(time.Duration(k) * 200 * time.Microsecond)
		if k%2 == 0 {
			c.Store().SetDown(true)
		} else {
			c.Link(0).Partition()
		}
		time.Sleep(1700 * time.Millisecond)
		c.Store().SetDown(false)
		c.Link(0).Heal()
		_ = <-ended // the handover may succeed or fail
		time.Sleep(50 * time.Millisecond)
		l.settle(allExcept(3))
	})
}

// The primary is stopped while neither it nor its client can reach the backups, and then one backup
// fails. The other backup has every acknowledged write, so it must stay in-sync and take over.
func TestStoppingPrimaryDoesNotEvictBackups(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerCounter, understudytest.Level(understudy.Stable),
			understudytest.Logger(verbose))
		c.SetMinInSync(1)
		conn := c.Dial("client")
		c.AwaitInSync(3)
		if n, err := add(t.Context(), conn, "apples"); err != nil || n != 1 {
			t.Fatal(n, err)
		}
		c.AwaitExecuted()
		var dropped []simnet.Link
		for _, from := range []string{"replica0", "client"} {
			dropped = append(dropped, simnet.Link{From: from, To: "replica1"}, simnet.Link{From: from, To: "replica2"})
		}
		for _, l := range dropped {
			c.Network().Partition(l)
		}
		type counted struct {
			n   int64
			err error
		}
		pending := make(chan counted, 1)
		go func() { // this call does not reach the backups
			n, err := add(t.Context(), conn, "apples")
			pending <- counted{n, err}
		}()
		time.Sleep(250 * time.Millisecond) // so that the heartbeat timeout expires during Stop
		stopped := make(chan error, 1)
		go func() { stopped <- c.Replica(0).Stop(t.Context()) }()
		time.Sleep(time.Millisecond)
		c.Network().Pause("replica1") // fails without closing its connections
		defer c.Network().Resume("replica1")
		c.Link(1).Partition()
		if err := <-stopped; err != nil {
			t.Error(err)
		}
		for _, l := range dropped {
			c.Network().Heal(l)
		}
		if got := <-pending; got.err != nil || got.n != 2 {
			t.Errorf("add() = %d, %v; want 2", got.n, got.err)
		}
		if n, err := add(t.Context(), conn, "apples"); err != nil || n != 3 {
			t.Errorf("add() = %d, %v; want 3", n, err)
		}
	})
}

// The takeover waits for a client that has stalled, so the elected replica does not serve yet.
func TestHandoverDuringATakeoverSaysSo(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 2, registerLedger)
		if _, err := add(t.Context(), c.Dial("client"), "x"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		c.Network().Pause("client")
		defer c.Network().Resume("client")
		c.Kill(0)
		awaitStatus(t, c, 1, time.Minute, func(s replica.Status) bool { return s.Primary == "replica1" })

		err := c.Replica(1).Handover(t.Context(), "")
		if err == nil || !strings.Contains(err.Error(), "replica1 is the last known primary, but does not serve now") {
			t.Errorf("Handover = %v, want an error that the takeover is incomplete", err)
		}
	})
}

// An impossible handover returns an error that gives the reason, and calls continue.
func TestHandoverErrors(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 2, registerLedger, understudytest.Logger(verbose))
		l := startLoad(t, c, 1, time.Millisecond)
		time.Sleep(150 * time.Millisecond)
		ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
		defer cancel()
		for _, tt := range []struct {
			of       int
			to, want string
		}{
			{1, "", `replica1 is not the primary (last known primary: "replica0")`},
			{0, "replica0", "replica0 is not in-sync"},
			{0, "unknown", "unknown is not in-sync"},
		} {
			if err := c.Replica(tt.of).Handover(ctx, tt.to); err == nil || !strings.Contains(err.Error(), tt.want) {
				t.Errorf("Handover from replica %d to %q = %v, want an error containing %q", tt.of, tt.to, err, tt.want)
			}
		}
		// The store rejects the handover because the successor is no longer in-sync.
		if err := c.Link(0).RemoveInSync(ctx, c.View().Epoch, c.View().InSync[1]); err != nil {
			t.Fatal(err)
		}
		if err := c.Replica(0).Handover(ctx, ""); err == nil || !strings.Contains(err.Error(), "not in sync") {
			t.Errorf("Handover to an evicted backup returned %v", err)
		}
		c.Kill(1)
		time.Sleep(time.Second)
		if err := c.Replica(0).Handover(ctx, ""); err == nil ||
			!strings.Contains(err.Error(), "no reachable in-sync backup") {
			t.Errorf("Handover without a backup returned %v", err)
		}
		l.settle([]int{0})
	})
}

// If the first order number recorded by a handover does not match the successor's log, the
// successor falls back to a full takeover.
func TestHandoverWithWrongFirstOrderNum(t *testing.T) {
	forEachLevel(t, 2, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose),
			understudytest.WrapElection(func(host string, e election.Election) election.Election {
				return skewedHandover{e, uint64(5 * k)}
			}))
		l := startLoad(t, c, 2, 300*time.Microsecond)
		time.Sleep(150 * time.Millisecond)
		if err := c.Replica(0).Handover(t.Context(), "replica1"); err != nil {
			t.Error(err)
		}
		time.Sleep(5 * time.Millisecond)
		l.settle(allExcept(3))
	})
}

// skewedHandover records a wrong first order number in the handover transaction.
type skewedHandover struct {
	election.Election
	offset uint64
}

func (s skewedHandover) Handover(
	ctx context.Context, seen election.State, to election.Member, first uint64, leaves bool, raise election.Group,
) (uint64, error) {
	return s.Election.Handover(ctx, seen, to, max(first+s.offset, 4)-3, leaves, raise)
}

// A stopping primary prefers a successor that its clients are connected to, because they may not
// know the other replicas' addresses yet.
func TestStopPrefersSuccessorThatClientsReach(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(understudy.Stable))
		l := startLoad(t, c, 2, 10*time.Millisecond)
		c.Kill(1)
		for _, client := range []string{"client0", "client1"} {
			partition(c, client, "replica1")
		}
		c.Start(1)
		if err := c.Replica(1).Ready(t.Context()); err != nil {
			t.Fatal(err)
		}
		time.Sleep(2 * time.Second)
		l.mu.Lock()
		began := l.calls[len(l.calls)-1].began
		l.mu.Unlock()
		if err := c.Replica(0).Stop(t.Context()); err != nil {
			t.Error(err)
		}
		time.Sleep(time.Second)
		if name := c.View().Primary.Name; name != "replica2" {
			t.Errorf("primary is %s, want replica2", name)
		}
		if took := l.longest(began); took > 500*time.Millisecond {
			t.Errorf("a call took %v, want at most 500ms", took)
		}
		for _, client := range []string{"client0", "client1"} {
			healLink(c, client, "replica1")
		}
		l.finish()
	})
}

// A graceful stop does not count as a failure and does not delay calls, even if the store has not
// recorded the replica's deregistration. A primary with stock clients hands over first, and then
// stops as a backup of its successor.
func TestGracefulStopIsNotAnEviction(t *testing.T) {
	for name, tc := range map[string]struct {
		stopped int
		option  understudytest.Option
	}{
		"primary":            {0, passive(0)},
		"backup":             {1, passive(0)},
		"passive backup":     {1, passive(1 << 1)},
		"primary with disks": {0, understudytest.Journals(disks.Sync)},
		"backup with disks":  {1, understudytest.Journals(disks.Sync)},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				stopped := tc.stopped
				c := understudytest.New(t, 3, registerLedger, understudytest.Logger(verbose), tc.option,
					understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)))
				l := startLoad(t, c, 2, time.Millisecond)
				time.Sleep(time.Second)
				if stopped != c.Primary() { // a primary needs the store for its handover
					c.Link(stopped).Partition()
				}
				began := time.Since(fakeStart)
				c.Stop(stopped)
				time.Sleep(time.Second)
				if n := c.Replica(c.Primary()).Stats().Evictions; n != 0 {
					t.Errorf("the primary counted %d evictions, want 0", n)
				}
				if took := l.longest(began); took > 20*time.Millisecond {
					t.Errorf("a call took %v, want at most 20ms", took)
				}
				l.settle(allExcept(3, stopped))
			})
		})
	}
}

// A backup that cannot announce its stop still meets the deadline of Stop.
func TestStopDoesNotWaitForAHungPrimary(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerLedger)
		c.Network().Pause("replica0")
		defer c.Network().Resume("replica0")
		ctx, cancel := context.WithTimeout(t.Context(), 300*time.Millisecond)
		defer cancel()
		if err := c.Replica(1).Stop(ctx); err != nil {
			t.Errorf("Stop() = %v, want nil", err)
		}
		c.Reap(1)
	})
}

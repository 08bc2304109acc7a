package scenario

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/election"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// drill is a group under light load.
type drill struct {
	*understudytest.Cluster
	*load
	before election.State
}

func runDrill(t *testing.T, replicas int, f func(*testing.T, drill), opts ...understudytest.Option) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, replicas, registerLedger, append(opts, understudytest.Logger(verbose))...)
		l := startLoad(t, c, 1, 200*time.Millisecond)
		time.Sleep(310 * time.Millisecond)
		f(t, drill{c, l, c.View()})
	})
}

// wantUndisturbed checks that no call failed or exceeded limit, and that the members are unchanged.
func (d drill) wantUndisturbed(limit time.Duration) {
	d.t.Helper()
	time.Sleep(3 * time.Second)
	d.finish()
	for _, c := range d.calls {
		if c.err != nil || c.end-c.began > limit {
			d.t.Errorf("%s returned %v after %v, want success within %v", c.name, c.err, c.end-c.began, limit)
		}
	}
	if now := d.View(); now.Epoch != d.before.Epoch || !slices.Equal(now.InSync, d.before.InSync) {
		d.t.Errorf("epoch %d with %v, want epoch %d with %v", now.Epoch, now.InSync, d.before.Epoch, d.before.InSync)
	}
}

func (d drill) wantStoreOutage(want bool) {
	d.t.Helper()
	for i := range d.before.InSync {
		s := d.Replica(i).Status()
		if s.NotReadyReason != "" || (s.StoreOutage != "") != want {
			d.t.Errorf("status %+v, want ready and degraded=%v", s, want)
		}
	}
}

func failureTimeout(d time.Duration) understudytest.Option {
	return understudytest.ReplicaOptions(replica.WithFailureTimeout(d))
}

func (d drill) admin(i int) pb.AdminClient { return adminOf(d.t, d.Cluster, i) }

func adminOf(t testing.TB, c *understudytest.Cluster, i int) pb.AdminClient {
	r, _ := c.View().Replica(c.Replica(i).Status().Name)
	conn, err := grpc.NewClient("passthrough:///"+r.PeerAddr, grpc.WithContextDialer(c.Network().Dialer("operator")),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return pb.NewAdminClient(conn)
}

func TestGroupServesDuringStoreOutage(t *testing.T) {
	for _, replicas := range []int{1, 3} {
		runDrill(t, replicas, func(t *testing.T, d drill) {
			time.Sleep(11 * time.Second) // past the warning about one copy
			d.Store().SetDown(true)
			time.Sleep(time.Minute)
			d.wantStoreOutage(true)
			s := d.Replica(0).Status()
			if s.StoreReadAge < time.Minute || !strings.Contains(s.LastWarning.Text, "etcd") {
				t.Errorf("last read %v ago, last warning %q; want the outage", s.StoreReadAge, s.LastWarning.Text)
			}
			d.Store().SetDown(false)
			d.wantUndisturbed(100 * time.Millisecond)
			d.wantStoreOutage(false)
		})
	}
}

// Backups and clients find a replica whose registration has expired.
func TestReplicaCutOffFromStoreKeepsItsRole(t *testing.T) {
	for _, tc := range []struct{ replicas, cutOff int }{{3, 0}, {3, 1}, {1, 0}} {
		runDrill(t, tc.replicas, func(t *testing.T, d drill) {
			d.Link(tc.cutOff).Partition()
			time.Sleep(5 * time.Second)
			d.Network().Reset("replica0", "replica1")
			d.Network().Reset("replica0", "client0")
			d.call(d.Dial("new"), "new client")
			time.Sleep(20 * time.Second)
			if d.Replica(tc.cutOff).Status().StoreOutage == "" {
				t.Errorf("%+v: the replica is not reported as unsafe to restart", tc)
			}
			d.Link(tc.cutOff).Heal()
			d.wantUndisturbed(500 * time.Millisecond)
		})
	}
}

func TestCallsResumeWhenBackupReconnectsWithoutStore(t *testing.T) {
	runDrill(t, 3, func(t *testing.T, d drill) {
		d.Store().SetDown(true)
		time.Sleep(2 * time.Second)
		refuseBoth(d.Cluster, "replica0", "replica1")
		time.Sleep(1100 * time.Millisecond)
		ctx, cancel := context.WithTimeout(t.Context(), time.Second)
		defer cancel()
		if _, err := get(ctx, d.conns[0]); err == nil || !strings.Contains(err.Error(), "lease has expired") {
			t.Errorf("read returned %v, want an error that names the expired lease", err)
		}
		healLink(d.Cluster, "replica0", "replica1")
		d.wantUndisturbed(2 * time.Second)
		d.Store().SetDown(false)
	})
}

// A primary that has lost the store and a backup is replaced, but not after a general outage.
func TestStrandedPrimaryIsReplaced(t *testing.T) {
	for _, general := range []bool{false, true} {
		runDrill(t, 3, func(t *testing.T, d drill) {
			d.Link(0).Partition()
			d.Store().SetDown(general)
			d.Kill(2)
			time.Sleep(6 * time.Second)
			d.Store().SetDown(false)
			time.Sleep(time.Second)
			d.Link(0).Heal()
			time.Sleep(4 * time.Second)
			if kept := d.View().Epoch == d.before.Epoch; kept != general {
				t.Errorf("general outage: %v, primary kept: %v", general, kept)
			}
			d.settle(allExcept(3, 2))
		})
	}
}

// The primary and one backup cannot reach the store, which is harmless until the primary stalls.
// That backup cannot tell whether the store is down, but must not veto the other's election.
func TestBackupWithoutTheStoreDoesNotProtectAStrandedPrimary(t *testing.T) {
	t.Parallel()
	stallsAtFirstPrimary := registerHooked(func(h *hooked) {
		h.handle = func(ctx context.Context, name string) (int64, error) {
			if name == "slow" && h.host == 0 {
				time.Sleep(9 * time.Second)
			}
			return h.ledger.add(ctx, name)
		}
	})

	runFloor(t, "", 3, stallsAtFirstPrimary, func(t *testing.T, g floorGroup) {
		for i := range 2 {
			g.Link(i).Partition()
			defer g.Link(i).Heal()
		}
		time.Sleep(5 * time.Second)
		wantAddWithin(t, g.conn, time.Second)

		slow := inBackground(func() error { _, err := add(t.Context(), g.conn, "slow"); return err })
		time.Sleep(10 * time.Second)
		wantAddWithin(t, g.conn, 5*time.Second)
		mustSucceed(t, <-slow)
	}, survivesPowerCut[0])
}

func TestServingGroupCannotBeReplaced(t *testing.T) {
	runDrill(t, 1, func(t *testing.T, d drill) {
		d.Link(0).Partition()
		time.Sleep(3 * time.Second)
		d.Start(d.AddReplica())
		time.Sleep(time.Second)
		_, err := d.admin(1).ReplaceGroup(t.Context(),
			&pb.ReplaceGroupRequest{Group: "test", Replaces: d.before.Group.ID})
		if err == nil || !strings.Contains(err.Error(), "still running") {
			t.Errorf("ReplaceGroup returned %v, want a refusal", err)
		}
		d.wantUndisturbed(100 * time.Millisecond)
	})
}

func TestFailoverWithSlowStore(t *testing.T) {
	runDrill(t, 3, func(t *testing.T, d drill) {
		d.Store().SetLatency(350 * time.Millisecond)
		time.Sleep(2 * time.Second)
		d.Kill(0)
		if c := d.call(d.conns[0], "after"); c.err != nil || c.end-c.began > 5*time.Second {
			t.Errorf("call returned %v after %v, want a failover", c.err, c.end-c.began)
		}
		time.Sleep(5 * time.Second)
		if got := d.View().InSync; !slices.Equal(got, d.before.InSync[1:]) {
			t.Errorf("in-sync set %v, want both survivors of %v", got, d.before.InSync)
		}
		d.Start(0)
		d.AwaitInSync(3)
		d.Store().SetLatency(0)
		d.settle(allExcept(3))
	})
}

// A frozen process sees its clock jump, and its timers fire before any message arrives.
func TestFrozenGroupKeepsItsMembers(t *testing.T) {
	var frozen atomic.Int64
	clock := func() time.Duration { return time.Since(fakeStart) + time.Duration(frozen.Load()) }
	runDrill(t, 3, func(t *testing.T, d drill) {
		for _, host := range hostNames("replica", 3) {
			d.Network().Pause(host)
			time.AfterFunc(200*time.Millisecond, func() { d.Network().Resume(host) })
		}
		frozen.Store(int64(2 * time.Second))
		d.wantUndisturbed(time.Second)
	}, understudytest.Clocks(func(string) func() time.Duration { return clock }))
}

func TestResetOnSlowLinkEvictsNoBackup(t *testing.T) {
	runDrill(t, 3, func(t *testing.T, d drill) {
		for _, from := range hostNames("replica", 3) {
			for _, to := range hostNames("replica", 3) {
				d.Network().Slow(simnet.Link{From: from, To: to}, 75*time.Millisecond)
			}
		}
		time.Sleep(5 * time.Second)
		d.Network().Reset("replica0", "replica1")
		d.wantUndisturbed(time.Second)
	})
}

func TestFailoverTimeFollowsFailureTimeout(t *testing.T) {
	const ms = time.Millisecond
	for _, tc := range []struct {
		timeout  time.Duration
		hangs    bool
		min, max time.Duration
	}{
		{100 * ms, true, 80 * ms, 150 * ms},
		{5 * time.Second, true, 4 * time.Second, 6500 * ms},
		{30 * time.Second, false, 0, 100 * ms},
	} {
		runDrill(t, 3, func(t *testing.T, d drill) {
			if tc.hangs {
				d.Network().Pause("replica0")
				d.Link(0).Partition()
			} else {
				d.Crash(0)
			}
			if c := d.call(d.conns[0], "after"); c.err != nil || c.end-c.began < tc.min || c.end-c.began > tc.max {
				t.Errorf("%+v: call returned %v after %v", tc, c.err, c.end-c.began)
			}
			d.Kill(0)
			d.finish()
		}, failureTimeout(tc.timeout))
	}
}

func TestHandoverChangesFailureTimeout(t *testing.T) {
	runDrill(t, 3, func(t *testing.T, d drill) {
		d.Link(2).Partition() // it must learn the timeout from the primary
		for i, want := range []time.Duration{100 * time.Millisecond, 2 * time.Second} {
			req := &pb.HandoverRequest{Group: "test", To: fmt.Sprint("replica", 1-i), FailureTimeoutNs: int64(want)}
			if _, err := d.admin(i).Handover(t.Context(), req); err != nil {
				t.Error(err)
			}
			time.Sleep(time.Second)
			for k := range 3 {
				if got := d.Replica(k).Status().FailureTimeout; got != want {
					t.Errorf("replica %d uses %v, want %v", k, got, want)
				}
			}
		}
		d.before.Epoch = d.View().Epoch
		d.wantUndisturbed(500 * time.Millisecond)
	}, failureTimeout(10*time.Second))
}

func TestWithoutBootstrapCreatesNoSecondGroup(t *testing.T) {
	runDrill(t, 2, func(t *testing.T, d drill) {
		good := d.Store().Backup()
		d.Store().Restore(nil)
		d.Start(d.AddReplica())
		time.Sleep(3 * time.Second)
		if reason := d.Replica(2).Status().NotReadyReason; !strings.Contains(reason, "understudyctl create") {
			t.Errorf("the new replica is not ready because %q, want it to wait for the group", reason)
		}
		d.Kill(2) // it would join once the record is back
		d.wantStoreOutage(true)
		d.Store().Restore(good)
		d.wantUndisturbed(100 * time.Millisecond)
	}, understudytest.EachReplica(func(host string) []replica.Option {
		if host == "replica0" {
			return nil
		}
		return []replica.Option{replica.WithoutBootstrap()}
	}))
}

func TestTimersFireDuringStoreOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 2, func(r grpc.ServiceRegistrar) replica.Snapshotter {
			a := &alarm{&ledger{}}
			registerAlarm(r, a)
			return a
		}, understudytest.Logger(verbose))
		if _, err := add(t.Context(), c.Dial("client"), "a in 3s"); err != nil {
			t.Fatal(err)
		}
		c.Store().SetDown(true)
		before := len(c.State(0).(*alarm).all())
		time.Sleep(4 * time.Second)
		if got := c.State(0).(*alarm).all(); len(got) <= before {
			t.Errorf("the timer has not fired: %v", got)
		}
	})
}

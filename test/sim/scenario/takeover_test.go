package scenario

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// The primary stops responding during a store outage. A successor must be elected soon after the
// store returns. The backups must not veto each other by treating a pending connection attempt as
// contact with the primary.
func TestUnresponsivePrimaryIsReplacedAfterStoreOutage(t *testing.T) {
	for k := range steps(16) {
		t.Run(fmt.Sprint(k), func(t *testing.T) {
			t.Parallel()
			synctest.Test(t, func(t *testing.T) {
				c := newReflected(t, 3, registerLedger, understudytest.Logger(verbose))
				l := startLoad(t, c, 1, 20*time.Millisecond)
				time.Sleep(50 * time.Millisecond)
				c.Store().SetDown(true)
				c.Link(0).Partition()
				partition(c, "replica0", "replica1")
				partition(c, "replica0", "client0")
				time.Sleep(time.Duration(k) * 90 * time.Millisecond)
				partition(c, "replica0", "replica2")
				time.Sleep(3*time.Second + time.Duration(k%4)*170*time.Millisecond)
				c.Store().SetDown(false)
				back := time.Now()
				for c.Replica(1).Status().Role != replica.RolePrimary &&
					c.Replica(2).Status().Role != replica.RolePrimary {
					time.Sleep(time.Millisecond)
					if time.Since(back) > 30*time.Second {
						t.Fatal("no primary was elected")
					}
				}
				if took := time.Since(back); took > time.Second {
					t.Errorf("new primary was serving %v after the store returned, want at most 1s", took)
				}
				c.Kill(0)
				l.settle(allExcept(3, 0))
			})
		})
	}
}

// A client learns the new epoch from a backup before it connects to the new primary. The takeover
// must count it as having responded once it has resent its requests: not earlier, and without a
// timeout.
func TestTakeoverDoesNotTimeOutClientThatAlreadyKnowsEpoch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		reports := make(chan replica.Failover, 1)
		c := understudytest.New(t, 4, registerLedger, understudytest.Level(understudy.Reflected),
			understudytest.Logger(verbose),
			understudytest.ReplicaOptions(replica.WithFailoverHook(func(f replica.Failover) { reports <- f })))
		l := startLoad(t, c, 1, time.Millisecond)
		time.Sleep(50 * time.Millisecond)
		// Prolong the takeover: either winner waits for the unreachable replica3.
		c.Network().Partition(simnet.Link{From: "replica1", To: "replica3"})
		c.Network().Partition(simnet.Link{From: "replica2", To: "replica3"})
		c.Crash(0)
		second := 0
		for second == 0 {
			for _, i := range []int{1, 2} {
				if c.Replica(i).Status().Role == replica.RoleTakingOver {
					second = i
				}
			}
			if c.Replica(3).Status().Role == replica.RoleTakingOver {
				t.Fatal("replica 3 was elected, so the scenario tests nothing")
			}
			time.Sleep(10 * time.Microsecond)
		}
		peer := fmt.Sprintf("replica%d", 3-second)
		winner := fmt.Sprintf("replica%d", second)
		partition(c, "client0", winner)
		time.Sleep(20 * time.Millisecond)
		c.Network().Heal(simnet.Link{From: "client0", To: peer}) // forces a reconnect
		time.Sleep(50 * time.Millisecond)
		healLink(c, "client0", winner)
		if report := <-reports; report.SessionsTimedOut != 0 {
			t.Errorf("the takeover timed out waiting for the client: %+v", report)
		}
		l.finish()
		c.Kill(0)
		c.Network().Heal(simnet.Link{From: "replica1", To: "replica3"})
		c.Network().Heal(simnet.Link{From: "replica2", To: "replica3"})
		c.AwaitInSync(3)
		c.AwaitExecuted()
		l.check(allExcept(4, 0))
	})
}

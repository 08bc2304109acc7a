package scenario

import (
	"context"
	"fmt"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/internal/clock"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// slowLedger delays each call so that the client sends the request to the backups before it knows
// the order number. Once the client is idle, backups get that number only from a null message,
// which carries ordering information but no request.
type slowLedger struct{ ledger }

func (l *slowLedger) add(ctx context.Context, name string) (int64, error) {
	time.Sleep(20 * time.Millisecond)
	return l.ledger.add(ctx, name)
}

func registerSlowLedger(s grpc.ServiceRegistrar) replica.Snapshotter {
	l := &slowLedger{}
	s.RegisterService(&counterDesc, l)
	return l
}

// newSkewedCluster returns a cluster in which the wall clocks are offset by ahead nanoseconds.
func newSkewedCluster(t *testing.T, ahead *atomic.Int64) *understudytest.Cluster {
	return newReflected(t, 3, registerSlowLedger, understudytest.WallClocks(func(string) func() time.Time {
		return func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) }
	}))
}

// All clocks jump an hour ahead until the group follows them, and are then corrected. The primary
// may be replaced at that time.
// Backups must still receive the order of an idle client's last calls promptly. Now must never go
// backwards and must converge to the wall clock.
func TestWallClockJumpDoesNotDelayBackups(t *testing.T) {
	for _, failover := range []bool{false, true} {
		t.Run(fmt.Sprint("failover=", failover), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				var ahead atomic.Int64
				c := newSkewedCluster(t, &ahead)
				conn := c.Dial("client")
				var last time.Time
				// call makes a call and returns how far its Now is ahead of the true time.
				call := func(name string) time.Duration {
					t.Helper()
					ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
					defer cancel()
					if _, err := add(ctx, conn, name); err != nil {
						t.Fatal(err)
					}
					all := c.State(c.Primary()).(*slowLedger).all()
					now := time.UnixMicro(all[len(all)-1].At)
					if now.Before(last) {
						t.Errorf("%s: Now went backwards from %v to %v", name, last, now)
					}
					last = now
					return time.Until(now).Round(time.Second)
				}
				call("before")
				ahead.Store(int64(time.Hour))
				time.Sleep(clock.StepDelay + 2*time.Second)
				if d := call("ahead"); d != time.Hour {
					t.Errorf("Now is %v ahead, want 1h like the clocks", d)
				}
				time.Sleep(time.Second)
				ahead.Store(0)
				if failover {
					c.Kill(0)
				}
				for i := range 3 {
					call(fmt.Sprint("after", i))
				}
				time.Sleep(200 * time.Millisecond)
				p := c.Primary()
				want := c.Replica(p).Status().Executed
				for i := range 3 {
					if s := c.Replica(i).Status(); s.Role == replica.RoleBackup && s.Executed < want {
						t.Errorf("200 ms after the last call replica %d has executed %d of %d", i, s.Executed, want)
					}
				}
				for _, step := range []struct{ sleep, ahead time.Duration }{
					{clock.StepDelay, time.Hour}, {time.Minute, time.Hour - 30*time.Second},
					{59 * time.Minute, 30 * time.Minute},
					{time.Hour + 10*time.Second, 0},
				} {
					time.Sleep(step.sleep)
					if d := call("later"); d-step.ahead > 5*time.Second || d-step.ahead < -5*time.Second {
						t.Errorf("Now is %v ahead, want about %v", d, step.ahead)
					}
				}
			})
		})
	}
}

// delayedStore reads the current primary immediately but delays the response, like an overloaded
// etcd.
type delayedStore struct {
	election.Election
	delay *atomic.Int64
}

func (s delayedStore) Primary(ctx context.Context) (election.Member, uint64, error) {
	m, e, err := s.Election.Primary(ctx)
	if err := s.sleep(ctx); err != nil {
		return election.Member{}, 0, err
	}
	return m, e, err
}

func (s delayedStore) sleep(ctx context.Context) error {
	select {
	case <-time.After(time.Duration(s.delay.Load())):
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// A slow store must not act like an outage. Lease renewals start every quarter lease, so calls wait
// only for the part of the delay that exceeds three quarters of a lease.
func TestSlowStoreDelaysCallsBriefly(t *testing.T) {
	for _, by := range []time.Duration{300 * time.Millisecond, 500 * time.Millisecond, 740 * time.Millisecond,
		900 * time.Millisecond} {
		for _, level := range []understudy.Level{understudy.Reflected, understudy.Stable} {
			t.Run(fmt.Sprint(by, level), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					delay := new(atomic.Int64)
					c := understudytest.New(t, 3, registerLedger, understudytest.Level(level),
						understudytest.WrapElection(func(_ string, e election.Election) election.Election {
							return delayedStore{e, delay}
						}))
					l := startLoad(t, c, 2, 5*time.Millisecond)
					time.Sleep(100 * time.Millisecond)
					delay.Store(int64(by))
					time.Sleep(10 * time.Second)
					l.finish()
					c.AwaitExecuted()
					const lease = time.Second
					limit := max(0, by+lease/4-lease) + 10*time.Millisecond
					for _, m := range l.calls {
						if took := m.end - m.began; m.began > 200*time.Millisecond && took > limit {
							t.Fatalf("%s took %v, want at most %v with a store delay of %v", m.name, took, limit,
								by)
						}
					}
					l.check(allExcept(3))
				})
			})
		}
	}
}

package scenario

import (
	"context"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// If a client closes or crashes before the primary fails, the backups detach its session, which
// means that a takeover does not wait for it. A client that crashes with the primary delays the
// takeover by the lease plus its margin, even at Stable, because the service has a read-only
// method.
func TestDepartedClientDoesNotDelayTakeover(t *testing.T) {
	for name, leave := range map[string]struct {
		how   func(c *understudytest.Cluster, leaving *grpc.ClientConn)
		quick bool
	}{
		"closes": {func(c *understudytest.Cluster, leaving *grpc.ClientConn) {
			_ = leaving.Close()
			time.Sleep(10 * time.Millisecond)
			c.Crash(c.Primary())
		}, true},
		"crashes before the primary": {func(c *understudytest.Cluster, _ *grpc.ClientConn) {
			c.Network().Kill("leaving")
			time.Sleep(10 * time.Millisecond)
			c.Crash(c.Primary())
		}, true},
		"crashes with the primary": {func(c *understudytest.Cluster, _ *grpc.ClientConn) {
			c.Network().Kill("leaving")
			c.Crash(c.Primary())
		}, false},
	} {
		for _, level := range levels {
			t.Run(name+"/"+level.String(), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					reports := make(chan replica.Failover, 3)
					c := understudytest.New(t, 3, registerCounter, understudytest.Level(level),
						understudytest.Logger(verbose),
						understudytest.ReplicaOptions(
							replica.WithFailoverHook(func(f replica.Failover) { reports <- f })))
					c.SetMinInSync(1)
					stays := c.Dial("stays")
					leaving := c.Dial("leaving")
					for _, conn := range []*grpc.ClientConn{stays, leaving} {
						if _, err := add(t.Context(), conn, "x"); err != nil {
							t.Fatal(err)
						}
					}
					c.AwaitExecuted()
					first := c.Primary()
					leave.how(c, leaving)
					if n, err := add(t.Context(), stays, "x"); n != 3 || err != nil {
						t.Fatalf("add() after the failover = %d, %v; want 3", n, err)
					}
					f := <-reports
					if took := f.ServingAt.Sub(f.ElectedAt); took < 100*time.Millisecond != leave.quick {
						t.Errorf("the takeover took %v; want under 100ms: %v", took, leave.quick)
					}
					// The departed client must not delay a takeover in the next epoch either.
					c.Reap(first)
					c.AwaitInSync(2)
					time.Sleep(10 * time.Millisecond)
					second := c.Primary()
					c.Crash(second)
					if n, err := add(t.Context(), stays, "x"); n != 4 || err != nil {
						t.Fatalf("add() after the second failover = %d, %v; want 4", n, err)
					}
					c.Reap(second)
					f = <-reports
					if took := f.ServingAt.Sub(f.ElectedAt); took > 100*time.Millisecond {
						t.Errorf("the second takeover took %v, want at most 100ms", took)
					}
				})
			})
		}
	}
}

// startDetached starts load from two clients, drops traffic between client0 and replica1 in the
// given direction, and waits 3 s for replica1 to detach the session.
func startDetached(
	t *testing.T, level understudy.Level, n int, direction string, opts ...understudytest.Option,
) (*understudytest.Cluster, *load) {
	c := understudytest.New(t, n, registerLedger,
		append(opts, understudytest.Level(level), understudytest.Logger(verbose))...)
	l := startLoad(t, c, 2, 10*time.Millisecond)
	time.Sleep(20 * time.Millisecond)
	if direction != "from the backup" {
		drop(c, "client0", "replica1")
	}
	if direction != "to the backup" {
		drop(c, "replica1", "client0")
	}
	l.setPause(40 * time.Millisecond)
	time.Sleep(1950 * time.Millisecond)
	l.setPause(10 * time.Millisecond)
	time.Sleep(1050 * time.Millisecond)
	if d := c.Replica(0).Status().Detached; d != 1 {
		t.Errorf("got %d detached sessions, want 1", d)
	}
	return c, l
}

var directions = []string{"both ways", "to the backup", "from the backup"}

// Calls continue at every level while traffic between one client and one backup is dropped. The
// session reattaches when the link heals, even if the backup is just reconnecting to the primary.
func TestCallsContinueWhileClientCannotReachBackup(t *testing.T) {
	for _, direction := range directions {
		t.Run(direction, func(t *testing.T) {
			forEachLevel(t, 2, func(t *testing.T, level understudy.Level, k int) {
				c, l := startDetached(t, level, 3, direction)
				if k == 1 {
					partition(c, "replica0", "replica1")
				}
				l.setPause(20 * time.Millisecond)
				healLink(c, "client0", "replica1")
				if k == 1 {
					time.Sleep(100 * time.Millisecond)
					healLink(c, "replica0", "replica1")
				}
				time.Sleep(time.Second)
				if d := c.Replica(0).Status().Detached; d != 0 {
					t.Errorf("got %d detached sessions after healing, want 0", d)
				}
				l.settle(allExcept(3))
				calls := 0
				for _, m := range l.calls {
					if m.began < 2*time.Second || m.end > 3*time.Second || m.name[:7] != "client0" {
						continue
					}
					calls++
					if took := m.end - m.began; took > 4*time.Millisecond {
						t.Errorf("%q took %v while its session was detached, want at most 4ms", m.name, took)
					}
				}
				if calls < 50 {
					t.Errorf("detached session made %d calls in a second, want at least 50", calls)
				}
			})
		})
	}
}

// The primary crashes right after sending a message to a client that cannot reach the only backup.
// The takeover does not wait for that client, and must still keep all of its acknowledged writes.
func TestFailoverKeepsWritesOfDetachedSession(t *testing.T) {
	for _, direction := range directions {
		t.Run(direction, func(t *testing.T) {
			forEachLevel(t, 6, func(t *testing.T, level understudy.Level, k int) {
				reports := make(chan replica.Failover, 3)
				c, l := startDetached(t, level, 2, direction,
					understudytest.ReplicaOptions(replica.WithFailoverHook(func(f replica.Failover) { reports <- f })))
				link := simnet.Link{From: "replica0", To: "client0"}
				c.KillWhen(0, link, c.Network().Writes()[link]+1+k, false)
				f := <-reports
				if took := f.ServingAt.Sub(f.ElectedAt); took > 100*time.Millisecond {
					t.Errorf("the takeover took %v, want at most 100ms", took)
				}
				c.Reap(0)
				healLink(c, "client0", "replica1")
				time.Sleep(500 * time.Millisecond)
				l.settle([]int{1})
			})
		})
	}
}

// killAfterReply kills replica i right after its k-th further message to client0. After the given
// delay it heals the links between client0 and the unreachable hosts.
func killAfterReply(c *understudytest.Cluster, i, k int, later time.Duration, unreachable ...string) {
	link := simnet.Link{From: hostOf(i), To: "client0"}
	c.KillWhen(i, link, c.Network().Writes()[link]+k, false)
	time.Sleep(later)
	c.Reap(i)
	for _, host := range unreachable {
		healLink(c, "client0", host)
	}
}

// A new client has never reached a backup when the primary crashes. Sessions start detached (their
// replies wait until the backups have the request), so its acknowledged writes survive, even though
// it reaches the backups only after a takeover would have timed out waiting for it.
func TestFailoverKeepsWritesOfNeverAttachedSession(t *testing.T) {
	forEachLevel(t, 6, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
		for i := range 2 {
			partition(c, "client0", hostOf(1+i))
		}
		l := startLoad(t, c, 1, 10*time.Millisecond)
		time.Sleep(20 * time.Millisecond)
		killAfterReply(c, 0, 1+k, 2*time.Second, "replica1", "replica2")
		l.settle(allExcept(3, 0))
	})
}

// riggedElection makes a replica lose every election while mayWin returns false.
type riggedElection struct {
	election.Election
	mayWin func() bool
}

func (s riggedElection) Elect(
	ctx context.Context, self election.Registration, seen uint64, keeps bool,
) (uint64, error) {
	if !s.mayWin() {
		return 0, election.ErrElectionLost
	}
	return s.Election.Elect(ctx, self, seen, keeps)
}

// A client is partitioned from replica2 as the primary crashes, and continues with replica1, which
// crashes too. Each epoch starts with all sessions detached, so no write is lost, even though the
// client reaches replica2 only after a takeover would have timed out waiting for it.
func TestSessionsStartDetachedInNewEpoch(t *testing.T) {
	forEachLevel(t, 6, func(t *testing.T, level understudy.Level, k int) {
		var second atomic.Bool
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose),
			understudytest.WrapElection(func(host string, e election.Election) election.Election {
				return riggedElection{e, func() bool { return host != "replica2" || second.Load() }}
			}))
		c.SetMinInSync(1)
		l := startLoad(t, c, 2, 10*time.Millisecond)
		time.Sleep(100 * time.Millisecond)
		partition(c, "client0", "replica2")
		c.Kill(0)
		if p := c.Primary(); p != 1 {
			t.Fatalf("replica %d was elected, want 1", p)
		}
		second.Store(true)
		killAfterReply(c, 1, 3+k, 4*time.Second, "replica2")
		l.settle([]int{2})
	})
}

// The primary crashes just as its backup reconnects. All sessions start detached on a new
// replication stream (their replies wait for the backup), so a client that cannot reach the backup
// loses nothing.
func TestSessionStaysDetachedAfterBackupReconnects(t *testing.T) {
	forEachLevel(t, 6, func(t *testing.T, level understudy.Level, k int) {
		c, l := startDetached(t, level, 2, "both ways")
		l.wg.Go(func() { // keep a call in flight at all times
			for k := 0; ; k++ {
				select {
				case <-l.stop:
					return
				default:
					l.call(l.conns[0], fmt.Sprintf("client0 burst%d", k))
				}
			}
		})
		healLink(c, "replica0", "replica1") // resets their connections
		sent := atMessage(c, func(l simnet.Link) bool { return l.From == "replica1" && l.To == "replica0" }, 0, nil)
		for sent() < 1+k {
			time.Sleep(10 * time.Microsecond)
		}
		killAfterReply(c, 0, 1, 2*time.Second, "replica1")
		l.settle([]int{1})
	})
}

// Only the primary has the message of an entry that opens a session, and a takeover ends its log at
// the first entry without a message. No later call may be acknowledged before the backups have it.
func TestCallAfterUnreplicatedOpeningSurvives(t *testing.T) {
	for _, level := range levels {
		t.Run(level.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := understudytest.New(t, 2, registerCounter, understudytest.Level(level),
					understudytest.Logger(verbose))
				conn := c.Dial("client")
				if _, err := add(t.Context(), conn, "x"); err != nil {
					t.Fatal(err)
				}
				time.Sleep(100 * time.Millisecond) // the session attaches to the backup
				c.Network().Partition(simnet.Link{From: "replica0", To: "replica1"})
				late := c.Dial("late")
				var calls sync.WaitGroup
				calls.Go(func() { _, _ = add(t.Context(), late, "y") })
				time.Sleep(10 * time.Millisecond)
				calls.Go(func() {
					for want := 2; want <= 3; want++ {
						if n, err := add(t.Context(), conn, "x"); int(n) != want || err != nil {
							t.Errorf("add() = %d, %v; want %d", n, err, want)
						}
						time.Sleep(time.Second)
					}
				})
				time.Sleep(10 * time.Millisecond)
				c.Crash(0)
				calls.Wait()
				c.Reap(0)
			})
		})
	}
}

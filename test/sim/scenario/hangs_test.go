package scenario

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
)

// In these tests a handler hangs or is slow on one replica. Heartbeats continue, so failure
// detection must rely on execution progress.

// registerHanging returns a service whose handler blocks on the given host for the name "hang", and
// a function that unblocks it.
func registerHanging(host int) (registerState, func()) {
	unblock := make(chan struct{})
	return registerHooked(func(h *hooked) {
		h.handle = func(ctx context.Context, name string) (int64, error) {
			if name == "hang" && h.host == host {
				<-unblock
			}
			return h.ledger.add(ctx, name)
		}
	}), sync.OnceFunc(func() { close(unblock) })
}

func inSync(c *understudytest.Cluster, host string) bool {
	return slices.ContainsFunc(c.View().InSync, func(m election.Member) bool { return m.Name == host })
}

// A backup that executes nothing for 5 s is evicted without delaying calls, and rejoins when its
// handler returns.
func TestBackupThatHangsIsEvicted(t *testing.T) {
	for _, level := range levels {
		t.Run(level.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				log := &logRecorder{}
				register, release := registerHanging(1)
				c := understudytest.New(t, 3, register, understudytest.Level(level), log.option())
				t.Cleanup(release) // before the cluster stops
				conn := c.Dial("client")
				if _, err := add(t.Context(), conn, "hang"); err != nil {
					t.Fatal(err)
				}
				time.Sleep(4 * time.Second)
				if !inSync(c, "replica1") {
					t.Error("replica1 was evicted before the 5 s timeout")
				}
				time.Sleep(2 * time.Second)
				if inSync(c, "replica1") || !inSync(c, "replica2") {
					t.Errorf("in-sync set = %v, want only replica1 evicted", c.View().InSync)
				}
				log.want(t, "evicted", "replica1", "execution stalled")
				if n, err := add(t.Context(), conn, "x"); n != 2 || err != nil {
					t.Errorf("add() = %d, %v; want 2", n, err)
				}
				release()
				c.AwaitInSync(3)
				c.AwaitExecuted()
			})
		})
	}
}

// A backup that is ten times slower than the primary stays in-sync as long as it makes progress.
func TestSlowBackupWithProgressIsNotEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 2, registerHooked(func(h *hooked) {
			h.handle = func(ctx context.Context, name string) (int64, error) {
				time.Sleep([]time.Duration{300 * time.Millisecond, 3 * time.Second}[h.host])
				return h.ledger.add(ctx, name)
			}
		}))
		conn := c.Dial("client")
		for range 20 {
			if _, err := add(t.Context(), conn, "x"); err != nil {
				t.Fatal(err)
			}
		}
		for range 70 {
			time.Sleep(time.Second)
			if !inSync(c, "replica1") {
				t.Fatalf("the slow backup was evicted: %+v", c.Replica(1).Status())
			}
		}
		if s := c.Replica(1).Status(); s.Executed != c.Replica(0).Status().Executed {
			t.Errorf("the slow backup did not catch up: %+v", s)
		}
	})
}

// A hung backup is evicted as soon as its unexecuted requests exceed the log's memory limit.
func TestBackupWithFullLogIsEvicted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &logRecorder{}
		register, release := registerHanging(1)
		c := newReflected(t, 2, register, log.option())
		t.Cleanup(release)
		conn := c.Dial("client")
		if _, err := add(t.Context(), conn, "hang"); err != nil {
			t.Fatal(err)
		}
		floodLog(t, conn)
		time.Sleep(300 * time.Millisecond)
		if inSync(c, "replica1") {
			t.Errorf("in-sync set = %v, want replica1 evicted", c.View().InSync)
		}
		log.want(t, "evicted", "replica1", "backlog of unexecuted requests")
	})
}

// A newly elected replica whose handler hangs yields to one that has executed more. Nothing is
// lost.
func TestElectedReplicaWithHungHandlerStepsDown(t *testing.T) {
	for _, level := range levels {
		t.Run(level.String(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				register, release := registerHanging(1)
				slower := hookStore(func(host string, s *hookedStore) {
					s.elect = func(ctx context.Context, self election.Registration, seen uint64) (uint64, error) {
						if host == "replica2" {
							time.Sleep(50 * time.Millisecond)
						}
						return s.Election.Elect(ctx, self, seen, false)
					}
				})
				c := understudytest.New(t, 3, register, understudytest.Level(level), slower,
					understudytest.Logger(verbose))
				c.SetMinInSync(1)
				t.Cleanup(release)
				conn := c.Dial("client")
				if n, err := add(t.Context(), conn, "hang"); n != 1 || err != nil {
					t.Fatal(n, err)
				}
				c.Kill(0)
				began := time.Now()
				if n, err := add(t.Context(), conn, "x"); n != 2 || err != nil {
					t.Fatalf("after %v: add() = %d, %v; want 2", time.Since(began), n, err)
				}
				if took := time.Since(began); took < 4*time.Second || took > 8*time.Second {
					t.Errorf("the failover took %v, want 4s to 8s", took)
				}
				if p := c.Primary(); p != 2 {
					t.Errorf("primary is replica %d, want 2", p)
				}
				release()
				c.AwaitInSync(2)
			})
		})
	}
}

// A handler hangs only on the primary. A backup takes over and returns the reply that it computed.
func TestPrimaryWithHungHandlerStepsDown(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		register, release := registerHanging(0)
		c := understudytest.New(t, 3, register, understudytest.Level(understudy.Stable))
		t.Cleanup(release)
		conn := c.Dial("client")
		if n, err := add(t.Context(), conn, "hang"); n != 1 || err != nil {
			t.Fatal(n, err)
		}
		awaitStatus(t, c, 0, time.Minute, func(s replica.Status) bool { return s.JoinFailure != "" })
		release()
		awaitStatus(t, c, 0, time.Minute, joined)
		c.AwaitInSync(3)
		c.AwaitExecuted()
	})
}

// keepBusy writes to other keys than "a" until stop is called. The writes overlap, because replica
// 2 is far away, so the primary's log is never stable to its end.
func (g *rowGroup) keepBusy() (stop func()) {
	moveAway(g.Cluster, 2, 40*time.Millisecond)
	ctx, cancel := context.WithCancel(g.t.Context())
	var writers sync.WaitGroup
	writers.Go(func() {
		for i := 0; ctx.Err() == nil; i++ {
			writers.Go(func() { g.want(rowsRun, fmt.Sprint("key", i), "add:1", "1") })
			time.Sleep(20 * time.Millisecond)
		}
	})

	return func() {
		cancel()
		writers.Wait()
	}
}

// A handler hangs only on the primary, while calls with other keys continue.
func TestBusyPrimaryWithHungHandler(t *testing.T) {
	for _, tc := range []struct {
		name      string
		option    understudytest.Option
		stepsDown bool
	}{
		{"Stable", understudytest.Level(understudy.Stable), true},
		{"quorum commit", func(c *understudytest.Cluster) {
			understudytest.Level(understudy.Stable)(c)
			withQuorumCommit(c)
		}, true},

		// The primary has the only logged copy of the latest acknowledged writes.
		{"Reflected", understudytest.Level(understudy.Reflected), false},
	} {
		t.Run(tc.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				g := newRowGroup(t, 3, tc.option)
				defer g.release()
				g.conn = g.Dial("client")
				mustSucceed(t, g.Replica(0).Handover(t.Context(), "replica1"))
				stop := g.keepBusy()

				wait := g.start(rowsRun, "a", "on1:block add:1", "1")
				time.Sleep(7 * time.Second)
				if hasSteppedDown := g.Primary() != 1; hasSteppedDown != tc.stepsDown {
					t.Errorf("the primary is replica %d; want that replica 1 has stepped down: %v",
						g.Primary(), tc.stepsDown)
				}

				// At every level, the primary steps down once the load ends.
				stop()
				wait()
			})
		})
	}
}

// Without etcd, no backup can be elected, so a primary that stepped down would block all keys.
func TestStalledPrimaryServesOtherKeysUntilEtcdReturns(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		g := newRowGroup(t, 3, understudytest.Level(understudy.Stable))
		defer g.release()
		g.conn = g.Dial("client")
		mustSucceed(t, g.Replica(0).Handover(t.Context(), "replica1"))
		g.want(rowsRun, "b", "add:1", "1") // the client needs etcd to find the group

		g.Store().SetDown(true)
		wait := g.start(rowsRun, "a", "on1:block add:1", "1")
		time.AfterFunc(12*time.Second, func() { g.Store().SetDown(false) })
		for i := range 10 {
			time.Sleep(time.Second)
			began := time.Now()
			g.want(rowsRun, fmt.Sprint("key", i), "add:1", "1")
			if took := time.Since(began); took > time.Second {
				t.Fatalf("a write to another key took %v", took)
			}
		}

		wait()
		if g.Primary() == 1 {
			t.Error("the stalled replica is still the primary")
		}
	})
}

// The primary cannot tell this from an outage of etcd, so the backups must decide.
func TestStalledPrimaryThatAloneHasLostEtcdIsReplaced(t *testing.T) {
	forEachLevel(t, 1, func(t *testing.T, level understudy.Level, _ int) {
		g := newRowGroup(t, 3, understudytest.Level(level))
		defer g.release()
		g.conn = g.Dial("client")
		mustSucceed(t, g.Replica(0).Handover(t.Context(), "replica1"))

		g.Link(1).Partition()
		began := time.Now()
		g.want(rowsRun, "a", "on1:block add:1", "1")
		if took := time.Since(began); took > 10*time.Second {
			t.Errorf("the call took %v, want at most 10s", took)
		}
		if name := g.View().Primary.Name; name == "replica1" {
			t.Error("the stalled replica is still the primary")
		}
	})
}

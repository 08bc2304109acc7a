package scenario

import (
	"bytes"
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// atMessage calls trap at the k-th further message on the matching links. The returned function
// counts the matching messages so far.
func atMessage(c *understudytest.Cluster, match func(simnet.Link) bool, k int, trap func()) (count func() int) {
	seen := make(chan int, 1)
	seen <- 0
	c.Network().OnWrite(func(link simnet.Link, _ int) bool {
		if !match(link) {
			return false
		}
		n := <-seen + 1
		seen <- n
		if n != k {
			return false
		}
		trap()
		return true
	})
	return func() int {
		n := <-seen
		seen <- n
		return n
	}
}

// forget removes a crashed client's calls from the history. If accepted is set, it keeps the
// successful ones.
func (l *load) forget(client string, accepted bool) {
	var kept []callRecord
	for _, m := range l.calls {
		if !strings.HasPrefix(m.name, client+" ") || accepted && m.err == nil {
			kept = append(kept, m)
		}
	}
	l.calls = kept
}

// forgetReportedLosses removes lost writes from the history if their client later received
// DataLoss.
func (l *load) forgetReportedLosses(replica int) {
	executed := map[string]bool{}
	for _, e := range l.c.State(replica).(*ledger).all() {
		executed[e.Name] = true
	}
	client := func(m callRecord) string {
		name, _, _ := strings.Cut(m.name, " ")
		return name
	}
	last := map[string]time.Duration{} // when each client last received DataLoss
	for _, m := range l.calls {
		if status.Code(m.err) == codes.DataLoss {
			last[client(m)] = max(last[client(m)], m.began)
		}
	}
	l.calls = slices.DeleteFunc(l.calls, func(m callRecord) bool {
		return m.err == nil && !executed[m.name] && m.end <= last[client(m)]
	})
}

// A client and the primary crash together at varying messages. Below Stable, other clients may lose
// writes ordered after the crashed client's last request, and must then receive DataLoss. At Stable
// no acknowledged write is lost, including the crashed client's.
func TestClientDiesWithPrimary(t *testing.T) {
	forEachLevel(t, 24, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
		atMessage(c, func(l simnet.Link) bool { return l.From == "client0" || l.To == "client0" }, 1+3*k, func() {
			c.Network().Kill("client0")
			c.Crash(0)
		})
		l := startLoad(t, c, 3, 200*time.Microsecond)
		time.Sleep(6 * time.Millisecond)
		c.Reap(0)
		_ = l.conns[0].Close()
		l.finish()
		c.AwaitInSync(2)
		c.AwaitExecuted()
		l.forget("client0", level == understudy.Stable)
		if level == understudy.Stable {
			l.check(allExcept(3, 0))
			return
		}
		l.forgetReportedLosses(1)
		l.check(allExcept(3, 0), codes.DataLoss)
	})
}

// The primary crashes under load, at varying messages to or from a joining replica.
func TestPrimaryCrashDuringJoinLosesNothing(t *testing.T) {
	forEachLevel(t, 24, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 2, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
		l := startLoad(t, c, 2, 300*time.Microsecond)
		time.Sleep(3 * time.Millisecond)
		atMessage(c, func(l simnet.Link) bool {
			return l.From == "replica2" || l.To == "replica2"
		}, 1+2*k, func() { c.Crash(0) })
		c.Start(c.AddReplica())
		time.Sleep(8 * time.Millisecond)
		c.Reap(0)
		l.settle(allExcept(3, 0))
	})
}

// Links drop traffic in one or both directions for longer than an election takes, and then heal.
func TestPartitionsLoseNothing(t *testing.T) {
	type hostPairs [][2]string
	for name, dropped := range map[string]hostPairs{
		"to one backup":    {{"replica0", "replica1"}},
		"from one backup":  {{"replica1", "replica0"}},
		"one backup":       {{"replica0", "replica1"}, {"replica1", "replica0"}},
		"to the backups":   {{"replica0", "replica1"}, {"replica0", "replica2"}},
		"from the backups": {{"replica1", "replica0"}, {"replica2", "replica0"}},
		"the backups": {{"replica0", "replica1"}, {"replica1", "replica0"}, {"replica0", "replica2"},
			{"replica2", "replica0"}},
		"to a client":   {{"replica0", "client0"}},
		"from a client": {{"client0", "replica0"}},
		"a client":      {{"replica0", "client0"}, {"client0", "replica0"}},
		"all": {{"replica0", "client0"}, {"client0", "replica0"}, {"replica0", "client1"},
			{"client1", "replica0"}, {"replica0", "replica1"}, {"replica1", "replica0"}, {"replica0", "replica2"},
			{"replica2", "replica0"}},
		"all but a client": {{"replica0", "client0"}, {"client0", "replica0"}, {"replica0", "replica1"},
			{"replica1", "replica0"}, {"replica0", "replica2"}, {"replica2", "replica0"}},
		"the backups from one another": {{"replica1", "replica2"}, {"replica2", "replica1"}},
		"the store":                    {},
		"the store and the backups": {{"replica0", "replica1"}, {"replica1", "replica0"}, {"replica0", "replica2"},
			{"replica2", "replica0"}},
	} {
		t.Run(name, func(t *testing.T) {
			forEachLevel(t, 2, func(t *testing.T, level understudy.Level, k int) {
				c := understudytest.New(t, 3, registerLedger, understudytest.Level(level),
					understudytest.Logger(verbose))
				c.SetMinInSync(1)
				l := startLoad(t, c, 2, time.Millisecond)
				time.Sleep(20*time.Millisecond + time.Duration(k)*131*time.Microsecond)
				if strings.HasPrefix(name, "the store") {
					c.Link(0).Partition()
				}
				for _, x := range dropped {
					c.Network().Partition(simnet.Link{From: x[0], To: x[1]})
				}
				time.Sleep(10 * time.Millisecond)
				l.setPause(40 * time.Millisecond)
				time.Sleep(1450 * time.Millisecond)
				l.setPause(time.Millisecond)
				time.Sleep(40 * time.Millisecond)
				for _, x := range dropped {
					c.Network().Heal(simnet.Link{From: x[0], To: x[1]})
				}
				c.Link(0).Heal()
				time.Sleep(10 * time.Millisecond)
				l.setPause(40 * time.Millisecond)
				time.Sleep(490 * time.Millisecond)
				l.settle(allExcept(3))
			})
		})
	}
}

// During a 5 s store outage no call fails, even if the primary crashes meanwhile.
func TestNoCallFailsDuringStoreOutage(t *testing.T) {
	for _, crash := range []time.Duration{-1, 100 * time.Microsecond, 2 * time.Second} {
		t.Run(fmt.Sprint(crash), func(t *testing.T) {
			forEachLevel(t, 2, func(t *testing.T, level understudy.Level, k int) {
				c := understudytest.New(t, 3, registerLedger, understudytest.Level(level),
					understudytest.Logger(verbose))
				l := startLoad(t, c, 2, 10*time.Millisecond)
				time.Sleep(20*time.Millisecond + time.Duration(k)*97*time.Microsecond)
				c.Store().SetDown(true)
				l.setPause(100 * time.Millisecond)
				if crash >= 0 {
					time.Sleep(crash)
					c.Crash(0)
				}
				time.Sleep(5 * time.Second)
				c.Store().SetDown(false)
				time.Sleep(300 * time.Millisecond)
				alive := allExcept(3)
				if crash >= 0 {
					c.Reap(0)
					alive = allExcept(3, 0)
				}
				l.settle(alive)
			})
		})
	}
}

// The store goes down in the middle of an election, so the candidate does not learn the outcome.
func TestElectionOfUnknownOutcomeIsSettled(t *testing.T) {
	forEachLevel(t, 12, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
		l := startLoad(t, c, 2, time.Millisecond)
		time.Sleep(5 * time.Millisecond)
		c.Crash(0)
		time.Sleep(time.Duration(k) * 90 * time.Microsecond)
		c.Store().SetDown(true)
		time.Sleep(1200 * time.Millisecond)
		c.Store().SetDown(false)
		time.Sleep(50 * time.Millisecond)
		c.Reap(0)
		l.settle(allExcept(3, 0))
	})
}

// Backups crash and restart under load, first one at a time and then together.
func TestBackupsRestartUnderLoad(t *testing.T) {
	forEachLevel(t, 1, func(t *testing.T, level understudy.Level, _ int) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
		c.SetMinInSync(1)
		l := startLoad(t, c, 2, 20*time.Millisecond)
		for range 2 {
			for _, i := range []int{1, 2} {
				c.Kill(i)
				time.Sleep(30 * time.Millisecond)
				c.Start(i)
				time.Sleep(200 * time.Millisecond)
				c.AwaitInSync(3)
			}
		}
		c.Crash(1)
		c.Crash(2)
		c.Reap(1)
		c.Reap(2)
		c.AwaitInSync(1)
		time.Sleep(100 * time.Millisecond)
		c.Start(1)
		time.Sleep(200 * time.Millisecond)
		c.AwaitInSync(2)
		c.Kill(0)
		l.settle([]int{1})
	})
}

// A client's links to the backups fail and heal repeatedly, and then the primary crashes.
func TestBrokenStreamsLoseNothing(t *testing.T) {
	forEachLevel(t, 2, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
		l := startLoad(t, c, 2, 3*time.Millisecond)
		for i := range 10 {
			backup := fmt.Sprintf("replica%d", 1+i%2)
			c.Network().Partition(simnet.Link{From: "client0", To: backup})
			time.Sleep(20*time.Millisecond + time.Duration(k)*113*time.Microsecond)
			healLink(c, "client0", backup)
			time.Sleep(30 * time.Millisecond)
		}
		l.setPause(40 * time.Millisecond)
		time.Sleep(1950 * time.Millisecond)
		l.setPause(3 * time.Millisecond)
		time.Sleep(50 * time.Millisecond)
		c.Kill(0)
		l.settle(allExcept(3, 0))
	})
}

// Many sessions open and expire. An idle client, and one that was disconnected for longer than the
// session timeout, can both still make calls.
func TestClientCallsAfterSessionExpiry(t *testing.T) {
	forEachLevel(t, 1, func(t *testing.T, level understudy.Level, _ int) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
		l := &load{t: t, c: c, stop: make(chan struct{})}
		away := c.Dial("away")
		l.call(away, "away 1")
		quiet := c.Dial("quiet")
		l.call(quiet, "quiet 1")
		for i := range 30 {
			conn := c.Dial(fmt.Sprintf("guest%d", i))
			l.call(conn, fmt.Sprintf("guest%d", i))
			if i%2 == 0 {
				_ = conn.Close()
			} else {
				c.Network().Kill(fmt.Sprintf("guest%d", i))
				_ = conn.Close()
			}
		}
		for i := range 3 {
			partition(c, "away", fmt.Sprintf("replica%d", i))
		}
		time.Sleep(time.Second)
		for i := range 3 { // reset the connections, so that the replicas see the streams close
			c.Network().Heal(simnet.Link{From: fmt.Sprintf("replica%d", i), To: "away"})
			c.Network().Partition(simnet.Link{From: fmt.Sprintf("replica%d", i), To: "away"})
		}
		time.Sleep(40 * time.Second)
		for i := range 3 {
			healLink(c, "away", fmt.Sprintf("replica%d", i))
		}
		l.call(away, "away 2")
		l.call(quiet, "quiet 2")
		c.Kill(0)
		l.call(away, "away 3")
		l.call(quiet, "quiet 3")
		l.settle(allExcept(3, 0))
	})
}

// A failover and a join happen during calls with large requests.
func TestLargeMessagesAndStatesSurviveAFailover(t *testing.T) {
	padding := bytes.Repeat([]byte("state"), 1<<20) // exceeds gRPC's default message limit
	forEachLevel(t, 1, func(t *testing.T, level understudy.Level, _ int) {
		c := understudytest.New(t, 3, registerPadded(t, padding), understudytest.Level(level),
			understudytest.Logger(verbose))
		l := &load{t: t, c: c, stop: make(chan struct{})}
		conns := []string{"client0", "client1"}
		for i, host := range conns {
			conn := c.Dial(host)
			l.wg.Go(func() {
				for k := range 4 {
					name := fmt.Sprintf("%s call%d ", host, k)
					l.call(conn, name+strings.Repeat("x", 1<<20+(i+k)%3<<20))
				}
			})
		}
		time.Sleep(2 * time.Millisecond)
		c.Kill(0)
		c.Start(0)
		l.wg.Wait()
		time.Sleep(time.Second)
		l.settle(allExcept(3))
	})
}

// Calls blocked on a client's full retry buffer continue as soon as the backups have the earlier
// requests, without waiting for the primary's periodic report of what is replicated.
func TestFullRetryBufferDrainsPromptly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerLedger, understudytest.Logger(verbose))
		l := &load{t: t, c: c, stop: make(chan struct{})}
		conn := c.Dial("client")
		began := time.Now()
		for i := range 20 {
			l.wg.Go(func() {
				for k := range 2 {
					l.call(conn, fmt.Sprintf("caller%d call%d ", i, k)+strings.Repeat("x", 1<<20))
				}
			})
		}
		l.wg.Wait()
		if took := time.Since(began); took > 100*time.Millisecond {
			t.Errorf("40 calls of 1 MiB took %v, want at most 100ms", took)
		}
		l.settle(allExcept(3))
	})
}

// Clients close and the primary stops while calls are in flight.
func TestCloseAndStopDuringCalls(t *testing.T) {
	forEachLevel(t, 4, func(t *testing.T, level understudy.Level, k int) {
		c := understudytest.New(t, 3, registerLedger, understudytest.Level(level), understudytest.Logger(verbose))
		l := startLoad(t, c, 3, 200*time.Microsecond)
		time.Sleep(4*time.Millisecond + time.Duration(k)*43*time.Microsecond)
		_ = l.conns[0].Close()
		time.Sleep(time.Duration(rand.IntN(300)) * time.Microsecond)
		go func() {
			time.Sleep(2 * time.Millisecond)
			_ = l.conns[2].Close()
			close(l.stop)
		}()
		ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
		defer cancel()
		if err := c.Replica(0).Stop(ctx); err != nil {
			t.Error(err)
		}
		l.wg.Wait()
		c.Kill(0)
		c.AwaitInSync(2)
		c.AwaitExecuted()
		l.forget("client0", true)
		l.forget("client2", true)
		l.check(allExcept(3, 0), codes.OK)
	})
}

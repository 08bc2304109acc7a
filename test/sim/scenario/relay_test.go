package scenario

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// openSessions opens sessions, and waits until they are attached to every replica.
func openSessions(t *testing.T, conns ...*grpc.ClientConn) {
	for _, conn := range conns {
		if _, err := get(t.Context(), conn); err != nil {
			t.Fatal(err)
		}
	}
	time.Sleep(1100 * time.Millisecond)
}

// The primary crashes shortly after replying to a relayed call. If the caller survives, nothing is
// lost. If it crashes too, the call may be lost only within the relay delay of 3 ms plus the
// network latency.
func TestPrimaryCrashAfterRelayedCall(t *testing.T) {
	for _, dies := range []bool{false, true} {
		t.Run(fmt.Sprintf("caller crashes=%v", dies), func(t *testing.T) {
			forEachLevel(t, 10, func(t *testing.T, level understudy.Level, k int) {
				c := understudytest.New(t, 3, registerLedger, understudytest.Level(level),
					understudytest.Logger(verbose), understudytest.Load(fakeload.Busy))
				l := &load{t: t, c: c, conns: []*grpc.ClientConn{c.Dial("client0"), c.Dial("client1")}}
				openSessions(t, l.conns...)
				before := c.Network().Writes()
				l.call(l.conns[1], "client1 before")
				last := l.call(l.conns[0], "client0 last")
				after := time.Duration(k) * 500 * time.Microsecond
				time.Sleep(after)
				for _, backup := range []string{"replica1", "replica2"} {
					link := simnet.Link{From: "client0", To: backup}
					if n := c.Network().Writes()[link] - before[link]; n > 0 && level != understudy.Stable {
						t.Errorf("caller sent %d messages to %s, want 0", n, backup)
					}
				}
				if dies {
					c.Network().Kill("client0")
				}
				c.Crash(0)
				l.call(l.conns[1], "client1 after")
				c.Reap(0)
				if dies {
					_ = l.conns[0].Close()
				}
				c.AwaitInSync(2)
				c.AwaitExecuted()
				kept := slices.ContainsFunc(c.State(1).(*ledger).all(), func(e entry) bool {
					return e.Name == last.name
				})
				if !kept && (!dies || level == understudy.Stable || after >= 4*time.Millisecond) {
					t.Errorf("call was lost in a crash %v after its reply", after)
				}
				if !kept {
					l.forget("client0", false)
				}
				l.check(allExcept(3, 0))
			})
		})
	}
}

// The primary relays nearly simultaneous calls from 100 clients to each backup in a few messages.
func TestRelayBatchesCallsOfManyClients(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const many = 100
		c := newReflected(t, 3, registerLedger, understudytest.Logger(verbose),
			understudytest.Load(fakeload.Busy))
		l := &load{t: t, c: c}
		for i := range many {
			l.conns = append(l.conns, c.Dial(fmt.Sprintf("client%d", i)))
		}
		openSessions(t, l.conns...)
		before := c.Network().Writes()
		for i, conn := range l.conns {
			l.wg.Go(func() {
				time.Sleep(time.Duration(i) * 20 * time.Microsecond)
				l.call(conn, fmt.Sprintf("client%d call", i))
			})
		}
		l.wg.Wait()
		time.Sleep(5 * time.Millisecond)
		for i := range 3 {
			if got := len(c.State(i).(*ledger).all()); got != many {
				t.Errorf("replica %d executed %d calls, want 100", i, got)
			}
		}
		writes := c.Network().Writes()
		for _, backup := range []string{"replica1", "replica2"} {
			link := simnet.Link{From: "replica0", To: backup}
			if n := writes[link] - before[link]; n > 10 {
				t.Errorf("primary sent %d messages to %s, want at most 10", n, backup)
			}
		}
		l.check(allExcept(3))
	})
}

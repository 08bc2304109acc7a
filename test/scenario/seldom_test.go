package scenario

import (
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// seldom lets clients have their sessions for so long that the primary passes on what they call
// (R17).
func seldom(t *testing.T, conns ...*grpc.ClientConn) {
	for _, conn := range conns {
		if _, err := get(t.Context(), conn); err != nil {
			t.Fatal(err)
		}
	}
	time.Sleep(1100 * time.Millisecond)
}

// TestPrimaryDiesWithWhoCallsSeldom kills the primary some time after a reply, and its caller with
// it, or not. A caller that lives loses nothing. With one that dies its call is lost only if the
// primary had no time to pass it on: 3 ms, and the way to a backup.
func TestPrimaryDiesWithWhoCallsSeldom(t *testing.T) {
	for _, dies := range []bool{false, true} {
		t.Run(fmt.Sprintf("the caller dies %v", dies), func(t *testing.T) {
			alternatives(t, 10, func(t *testing.T, level understudy.Level, k int) {
				c := understudytest.New(t, 3, registerLedger, understudytest.Level(level),
					understudytest.Logger(verbose))
				l := &load{t: t, c: c, conns: []*grpc.ClientConn{c.Dial("client0"), c.Dial("client1")}}
				seldom(t, l.conns...)
				before := c.Network().Writes()
				l.call(l.conns[1], "client1 before")
				last := l.call(l.conns[0], "client0 last")
				after := time.Duration(k) * 500 * time.Microsecond
				time.Sleep(after)
				for _, backup := range []string{"replica1", "replica2"} {
					link := simnet.Link{From: "client0", To: backup}
					if n := c.Network().Writes()[link] - before[link]; n > 0 && level != understudy.Stable {
						t.Errorf("%d messages of the caller to %s", n, backup)
					}
				}
				if dies {
					c.Network().Kill("client0")
				}
				c.Crash(0)
				l.call(l.conns[1], "client1 after")
				c.Bury(0)
				if dies {
					_ = l.conns[0].Close()
				}
				c.AwaitInSync(2)
				c.AwaitExecuted()
				kept := slices.ContainsFunc(c.State(1).(*ledger).all(), func(e entry) bool {
					return e.Name == last.name
				})
				if !kept && (!dies || level == understudy.Stable || after >= 4*time.Millisecond) {
					t.Errorf("the call is lost, %v after its reply", after)
				}
				if !kept {
					l.forget("client0", false)
				}
				l.check(others(3, 0))
			})
		})
	}
}

// TestManyWhoCallSeldomShareMessages: what a hundred clients call at about the same time goes to
// each backup in few messages.
func TestManyWhoCallSeldomShareMessages(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const many = 100
		c := understudytest.New(t, 3, registerLedger, understudytest.Logger(verbose))
		l := &load{t: t, c: c}
		for i := range many {
			l.conns = append(l.conns, c.Dial(fmt.Sprintf("client%d", i)))
		}
		seldom(t, l.conns...)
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
				t.Errorf("replica %d has executed %d calls", i, got)
			}
		}
		writes := c.Network().Writes()
		for _, backup := range []string{"replica1", "replica2"} {
			link := simnet.Link{From: "replica0", To: backup}
			if n := writes[link] - before[link]; n > 10 {
				t.Errorf("%d messages from the primary to %s", n, backup)
			}
		}
		l.check(others(3))
	})
}

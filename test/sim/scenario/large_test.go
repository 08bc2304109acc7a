package scenario

import (
	"math"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// A large request takes seconds to travel from the primary to a backup. The transfer makes
// progress, so neither side may time out. The backup fetches the first request, because the
// client's traffic is silently dropped. The primary pushes the second, after the client's stream
// has closed.
func TestLargeMessageOnASlowNetwork(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &logRecorder{}
		c := understudytest.New(t, 2, registerLedger, understudytest.Level(understudy.Stable),
			understudytest.ServerOptions(grpc.MaxRecvMsgSize(math.MaxInt32)), log.option())
		conn := c.Dial("client")
		if _, err := add(t.Context(), conn, "x"); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		for _, l := range []simnet.Link{{From: "replica0", To: "replica1"}, {From: "replica1", To: "replica0"}} {
			c.Network().Slow(l, 100*time.Millisecond)
		}
		time.Sleep(time.Second)
		drop(c, "client", "replica1")
		large := strings.Repeat("x", 8<<20)
		for n := int64(2); n < 4; n++ {
			if got, err := add(t.Context(), conn, large); got != n || err != nil {
				t.Errorf("add() = %d, %v; want %d", got, err, n)
			}
		}
		c.AwaitExecuted()
		if lines := append(log.lines("evicted"),
			append(log.lines("lost connection to primary"), log.lines("cannot fetch")...)...); len(lines) > 0 ||
			!inSync(c, "replica1") {
			t.Errorf("want replica1 in-sync and no failures; got in-sync set %v and log lines %q",
				c.View().InSync, lines)
		}
	})
}

// A large request takes seconds to travel from the client to a backup. The client must keep its
// stream open while chunks are being sent.
func TestLargeFrameOnASlowNetwork(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		log := &logRecorder{}
		c := newReflected(t, 2, registerLedger, understudytest.ServerOptions(grpc.MaxRecvMsgSize(math.MaxInt32)),
			log.option())
		conn := c.Dial("client")
		if _, err := add(t.Context(), conn, "x"); err != nil {
			t.Fatal(err)
		}
		for _, l := range []simnet.Link{{From: "client", To: "replica1"}, {From: "replica1", To: "client"}} {
			c.Network().Slow(l, 100*time.Millisecond)
		}
		time.Sleep(time.Second)
		for _, name := range []string{"small", strings.Repeat("x", 12<<20), "small"} {
			if _, err := add(t.Context(), conn, name); err != nil {
				t.Error(err)
			}
		}
		time.Sleep(5 * time.Second)
		if lines := log.lines("session stream ended"); len(lines) > 0 {
			t.Errorf("a session stream was closed: %q", lines)
		}
	})
}

package scenario

import (
	"fmt"
	"testing"
	"testing/synctest"
	"time"

	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// A client writes, closes its connection and exits, and the primary crashes. The write survives,
// and the failover does not wait for that client.
func TestCloseReplicatesAcknowledgedCalls(t *testing.T) {
	for _, replicas := range []int{2, 3} {
		for _, kind := range []string{"fanned out", "relayed", "multiplexed", "one-way", "crash first"} {
			t.Run(fmt.Sprintf("%d/%s", replicas, kind), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) { testCloseThenCrash(t, replicas, kind) })
			})
		}
	}
}

func testCloseThenCrash(t *testing.T, replicas int, kind string) {
	load := fakeload.Quiet
	if kind == "relayed" || kind == "multiplexed" || kind == "crash first" {
		load = fakeload.Busy
	}
	c := newReflected(t, replicas, registerLedger, understudytest.Logger(verbose),
		understudytest.Load(load))
	conn := c.Dial("client0")
	if kind == "relayed" || kind == "multiplexed" || kind == "crash first" {
		openSessions(t, conn)
	}
	want := 2
	if kind == "multiplexed" { // obtain a grant
		if _, err := add(t.Context(), conn, "grant"); err != nil {
			t.Fatal(err)
		}
		want++
	}
	slowReplication(c, replicas)
	var err error
	if kind == "one-way" {
		err = addOneWay(t.Context(), conn, "first")
	} else {
		_, err = add(t.Context(), conn, "first")
	}
	if err != nil {
		t.Fatal(err)
	}
	if kind == "crash first" {
		c.Crash(0)
	}
	start := time.Now()
	_ = conn.Close()
	crashWithClient(c, replicas)
	if _, err := add(t.Context(), c.Dial("client1"), "second"); err != nil {
		t.Fatal(err)
	}
	if took := time.Since(start); took > 100*time.Millisecond {
		t.Errorf("Close and the failover took %v, want at most 100ms", took)
	}
	c.Reap(0)
	c.AwaitExecuted()
	if got := c.State(1).(*ledger).all(); len(got) != want {
		t.Errorf("ledger = %v, want all writes", got)
	}
}

// slowReplication makes the primary's messages reach the backups later than the client.
func slowReplication(c *understudytest.Cluster, replicas int) {
	for _, backup := range hostNames("replica", replicas)[1:] {
		c.Network().Slow(simnet.Link{From: "replica0", To: backup}, 5*time.Millisecond)
	}
}

func crashWithClient(c *understudytest.Cluster, replicas int) {
	for _, backup := range hostNames("replica", replicas)[1:] {
		c.Network().Reset("replica0", backup) // discards the messages in transit
	}
	c.Network().Kill("client0")
	c.Crash(0)
}

func TestCloseIsBoundedWhenGroupIsUnreachable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerLedger, understudytest.Logger(verbose))
		conn := c.Dial("client0")
		if _, err := add(t.Context(), conn, "first"); err != nil {
			t.Fatal(err)
		}
		linkFault(partition).between(c, []string{"client0"}, hostNames("replica", 3))
		start := time.Now()
		_ = conn.Close()
		if took := time.Since(start); took > 1200*time.Millisecond {
			t.Errorf("Close took %v, want at most 1.2s", took)
		}
	})
}

// With a call in flight the session stays open, but what the client has received must survive.
func TestCloseReplicatesOpenStream(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newReflected(t, 3, registerRoom, understudytest.Logger(verbose))
		conn := c.Dial("client0")
		slowReplication(c, 3)
		stream, err := openStream(t.Context(), conn, "Talk")
		if err != nil {
			t.Fatal(err)
		}
		if err := testservice.Send(stream, "user"); err != nil {
			t.Fatal(err)
		}
		line, err := testservice.Receive(stream)
		if err != nil {
			t.Fatal(err)
		}
		start := time.Now()
		_ = conn.Close()
		if took := time.Since(start); took > 20*time.Millisecond {
			t.Errorf("Close took %v, want at most 20ms", took)
		}
		crashWithClient(c, 3)
		if _, err := runUpload(t.Context(), c.Dial("client1")); err != nil {
			t.Fatal(err)
		}
		c.Reap(0)
		c.AwaitExecuted()
		if got := c.State(1).(*testservice.Room).Lines(); len(got) == 0 || got[0] != line {
			t.Errorf("lines = %q, want %q first", got, line)
		}
	})
}

package stock

import (
	"context"
	"strconv"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// Once its session is open, only streams and retries use the primary's connection to itself.
func TestPrimaryServesUnaryCallsInProcess(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		conn := c.DialStock("client", []int{0})
		expect(t, call(conn, "Add", "a"), "1")
		before := c.Replica(0).Status().Counters.Multiplexed
		var header, trailer metadata.MD
		err := conn.Invoke(t.Context(), "/stock.Ledger/Add", wrapperspb.String("metadata"), new(wrapperspb.StringValue),
			grpc.Header(&header), grpc.Trailer(&trailer))
		if err != nil || len(header["head"]) != 1 || len(trailer["tail"]) != 1 {
			t.Errorf("got header %v, trailer %v and error %v; want the handler's metadata", header, trailer, err)
		}
		expect(t, call(conn, "Add", "fail"), "Unavailable")
		expect(t, call(conn, "Add", "large"), strings.Repeat("x", 65<<10))
		expect(t, call(conn, "Add", strings.Repeat("x", 1<<20)), "5")
		expect(t, call(conn, "Count", ""), "5//")
		expect(t, call(conn, "Count", "", "user", "ada"), "5/ada/ada")
		if n := c.Replica(0).Status().Counters.Multiplexed - before; n != 6 {
			t.Errorf("%d of the 6 calls were multiplexed", n)
		}
		expect(t, call(conn, "Add", "exit"), "Internal") // a retry obtains the logged reply
	})
}

func TestFirstCallsAtThePrimaryWaitForNoTimer(t *testing.T) {
	run(t, func(t *testing.T) {
		conn := newLedgers(t).DialStock("client", []int{0})

		began := time.Now()
		expect(t, call(conn, "Add", "a"), "1")
		expect(t, call(conn, "Add", "exit"), "Internal")
		expect(t, exchange(open(t, conn, "/stock.Ledger/AddEach"), "b"), "3")
		if took := time.Since(began); took > 50*time.Millisecond {
			t.Errorf("the first calls took %v", took)
		}
	})
}

// Each request exceeds its user's share, which is allowed only while the user holds nothing else.
// The first call is an RPC, and the second is multiplexed.
func TestPrimaryChargesItsOwnStockCallOnce(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t, withOptions(replica.WithMemoryLimit(64<<20)),
			understudytest.ServerOptions(grpc.MaxRecvMsgSize(16<<20)))
		conn := c.DialStock("client", []int{0})
		for _, want := range []string{"1", "2"} {
			expect(t, call(conn, "Add", strings.Repeat("x", 12<<20), "user", "ada"), want)
			c.AwaitExecuted()
		}
	})
}

func TestConcurrentCallsAtThePrimaryKeepTheirPrincipals(t *testing.T) {
	run(t, func(t *testing.T) {
		const users = 1200 // more than a stream multiplexes at once, and than a replica caches
		c := newLedgers(t)
		conn := c.DialStock("client", []int{0})
		expect(t, call(conn, "Count", ""), "0//")

		var calls sync.WaitGroup
		for i := range users {
			calls.Go(func() { call(conn, "Add", strconv.Itoa(i), "user", strconv.Itoa(i)) })
		}
		calls.Wait()

		for i := range 3 {
			lines := strings.Fields(linesAt(c, i))
			if len(lines) != users {
				t.Errorf("replica %d has executed %d calls, want %d", i, len(lines), users)
			}
			for _, line := range lines {
				principal, request, _ := strings.Cut(line, ":")
				expect(t, principal, request)
			}
		}
	})
}

func TestCallInProcessWaitsForBackups(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		conn := c.DialStock("client", []int{0})
		expect(t, call(conn, "Add", "a"), "1")
		c.Network().Slow(simnet.Link{From: "replica0", To: "replica2"}, 50*time.Millisecond)
		for _, tt := range []struct{ method, want string }{{"Add", "2"}, {"Count", "2//"}} {
			began := time.Now()
			expect(t, call(conn, tt.method, ""), tt.want)
			if took := time.Since(began); took < 50*time.Millisecond {
				t.Errorf("%s took %v, want it to wait for the slow backup", tt.method, took)
			}
		}
	})
}

// The client has neither a key nor a retry policy, and its replica is deposed during the call.
func TestCallInProcessContinuesAtNextPrimary(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		conn := c.DialStock("client", []int{0})
		expect(t, call(conn, "Add", "a"), "1")
		slow := async(func() string { return call(conn, "Add", "slow") })
		time.Sleep(10 * time.Millisecond)
		c.Link(0).Partition()
		isolate(c, "replica0", "replica1", "replica2")
		expect(t, call(c.DialStock("other", []int{1}), "Add", "b"), "3")
		c.Link(0).Heal()
		for _, other := range []string{"replica1", "replica2"} {
			c.Network().Heal(simnet.Link{From: "replica0", To: other})
			c.Network().Heal(simnet.Link{From: other, To: "replica0"})
		}
		expect(t, <-slow, "2")
		expect(t, linesAt(c, 1), ":a :slow :b")
	})
}

// A read in process does not embed its caller. Its retry must, or the next primary would run it
// without the interceptors.
func TestReadInProcessKeepsItsCallerAtNextPrimary(t *testing.T) {
	for user, want := range map[string]string{"ada": "1/ada/ada", "mallory": "Unauthenticated"} {
		t.Run(user, func(t *testing.T) {
			run(t, func(t *testing.T) {
				c := newLedgers(t)
				conn := c.DialStock("client", []int{0})
				expect(t, call(conn, "Count", ""), "0//")
				expect(t, call(conn, "Count", ""), "0//")

				// The read waits at the old primary for a read index.
				c.Link(0).Partition()
				isolate(c, "replica0", "replica1", "replica2")
				read := async(func() string { return call(conn, "Count", "", "user", user) })
				expect(t, call(c.DialStock("other", []int{1}), "Add", "a"), "1")

				c.Link(0).Heal()
				for _, other := range []string{"replica1", "replica2"} {
					c.Network().Heal(simnet.Link{From: "replica0", To: other})
					c.Network().Heal(simnet.Link{From: other, To: "replica0"})
				}
				expect(t, <-read, want)
			})
		})
	}
}

// The session's pings use the local stream, so they would not reveal that the network has dropped
// a connection of the primary to itself.
func TestHalfOpenPeerAddressDoesNotStallThePrimarysSubscribers(t *testing.T) {
	run(t, func(t *testing.T) {
		c := understudytest.New(t, 3, registerJobFeed, understudytest.Tables(jobs),
			understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(userOf)))
		ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
		defer cancel()

		stream, got := subscribeToJobs(ctx, c.DialStock("client", []int{0}), "")
		if got != "" {
			t.Fatalf("the subscriber received %s", got)
		}

		c.Network().HalfOpen("replica0", "replica0")
		expectDelivery(t, c, []grpc.ClientStream{stream})
	})
}

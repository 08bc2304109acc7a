package stock

import (
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

// Only the session's stream uses the primary's connection to itself.
func TestPrimaryServesUnaryCallsInProcess(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t)
		conn := c.DialStock("client", []int{0})
		expect(t, call(conn, "Add", "a"), "1")
		c.Network().Slow(simnet.Link{From: "replica0", To: "replica0"}, 100*time.Millisecond)
		began := time.Now()
		var header, trailer metadata.MD
		err := conn.Invoke(t.Context(), "/stock.Ledger/Add", wrapperspb.String("metadata"), new(wrapperspb.StringValue),
			grpc.Header(&header), grpc.Trailer(&trailer))
		if err != nil || len(header["head"]) != 1 || len(trailer["tail"]) != 1 {
			t.Errorf("got header %v, trailer %v and error %v; want the handler's metadata", header, trailer, err)
		}
		expect(t, call(conn, "Add", "fail"), "Unavailable")
		expect(t, call(conn, "Add", "exit"), "Internal")
		expect(t, call(conn, "Count", ""), "4//")
		expect(t, call(conn, "Count", "", "user", "ada"), "4/ada/ada")
		if took := time.Since(began); took >= 100*time.Millisecond {
			t.Errorf("the calls took %v, so one has used the primary's connection to itself", took)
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

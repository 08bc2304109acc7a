package stock

import (
	"testing"
	"time"

	"google.golang.org/grpc"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/keepalive"

	"github.com/understudy-rpc/understudy/understudytest"
)

// These tests check that a test group treats a stock client as server.Main does.

func TestStockClientMayPingAnIdleConnection(t *testing.T) {
	run(t, func(t *testing.T) {
		c := newLedgers(t, understudytest.ServerOptions(grpc.KeepaliveParams(keepalive.ServerParameters{})))
		conn := c.DialStock("client", []int{1},
			grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second}))
		stream := open(t, conn, "/stock.Ledger/CountEach")
		expect(t, exchange(stream, ""), "0//")

		time.Sleep(time.Minute)
		expect(t, exchange(stream, ""), "0//")
	})
}

func TestGroupReportsItsHealth(t *testing.T) {
	run(t, func(t *testing.T) {
		client := healthpb.NewHealthClient(newLedgers(t).DialStock("client", []int{1}))
		time.Sleep(time.Second)

		reply, err := client.Check(t.Context(), &healthpb.HealthCheckRequest{Service: "stock.Ledger"})
		expect(t, outcome(reply.GetStatus().String(), err), "SERVING")
	})
}

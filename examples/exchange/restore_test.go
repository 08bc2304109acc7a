package exchange

import (
	"testing"
	"testing/synctest"

	"google.golang.org/grpc"

	pb "github.com/understudy-rpc/understudy/examples/exchange/exchangepb"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestOrderIDsDoNotRepeatAfterARestore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := understudytest.New(t, 1, func(s grpc.ServiceRegistrar) { pb.RegisterExchangeServer(s, Service{}) },
			understudytest.Tables(Tables...), understudytest.OrdinaryHandlers())
		place := func(host string) uint64 {
			client := pb.NewExchangeClient(c.Dial(host))
			order := buy(1, 100)
			deposit := &pb.DepositRequest{Account: order.Account, Asset: Cash, Amount: 100}
			if _, err := client.Deposit(t.Context(), deposit); err != nil {
				t.Fatal(err)
			}

			placed, err := client.Place(t.Context(), order)
			if err != nil {
				t.Fatal(err)
			}
			return placed.Order.Id
		}
		snapshot, err := c.SaveSnapshot()
		if err != nil {
			t.Fatal(err)
		}

		lost := place("first client")
		c.Kill(0)
		if err := c.RestoreSnapshot(0, snapshot)(); err != nil {
			t.Fatal(err)
		}
		if next := place("later client"); next <= lost {
			t.Errorf("got the ID %d before the restore, and %d after it", lost, next)
		}
	})
}

package understudy_test

import (
	"context"
	"fmt"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/turn"
	"github.com/understudy-rpc/understudy/orderstate"
)

// All replicas that execute a request see the same random numbers and the same time.
func ExampleRand() {
	draw := func(ctx context.Context) { // part of a handler
		fmt.Println("card", understudy.Rand(ctx).IntN(52), "at", understudy.Now(ctx).Format("15:04:05.000"))
	}
	order := orderstate.OrderInfo{OrderNum: 7, First: 3, Time: 1_700_000_000_123_456}
	for range 3 { // a primary and two backups
		draw(turn.New("/casino.Table/Draw", order, []byte("the group's secret")).Context())
	}
	// Output:
	// card 35 at 22:13:20.123
	// card 35 at 22:13:20.123
	// card 35 at 22:13:20.123
}

func ExampleParseLevel() {
	level, err := understudy.ParseLevel("stable")
	fmt.Println(level, err)
	// Output: Stable <nil>
}

// Now returns the time that the primary recorded, so it does not advance while a handler runs.
func ExampleNow() {
	client, stop := serve(&service{ping: func(ctx context.Context, _ *testpb.PingRequest) {
		start := understudy.Now(ctx)
		fmt.Println(understudy.Now(ctx).Sub(start))
	}})
	defer stop()

	_, err := client.Ping(context.Background(), new(testpb.PingRequest))
	must(err)
	// Output: 0s
}

// A handler charges a payment. A new primary may repeat the charge after a failover, so the payment
// provider deduplicates by IdempotencyKey.
func ExampleSideEffect() {
	receipts := map[string][]byte{} // the provider's database
	charge := func(key string) []byte {
		if receipts[key] == nil {
			receipts[key] = fmt.Appendf(nil, "receipt %d", len(receipts)+1)
		}
		return receipts[key]
	}
	client, stop := serve(&service{ping: func(ctx context.Context, _ *testpb.PingRequest) {
		receipt, err := understudy.SideEffect(ctx, "charge", func(ctx context.Context) ([]byte, error) {
			return charge(understudy.IdempotencyKey(ctx)), nil
		})
		fmt.Println(string(receipt), err)
	}})
	defer stop()

	for range 2 {
		_, err := client.Ping(context.Background(), new(testpb.PingRequest))
		must(err)
	}
	// Output:
	// receipt 1 <nil>
	// receipt 2 <nil>
}

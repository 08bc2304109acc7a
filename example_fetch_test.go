package understudy_test

import (
	"context"
	"fmt"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

var spent = understudy.NewTable[*wrapperspb.Int64Value]("spent")

// Each call asks for a price, and adds it to one total. Other calls can update the total while it
// waits for the answer.
func ExampleFetch() {
	quote := func(_ context.Context, item string) (int64, error) { return int64(100 * len(item)), nil }

	buy := func(_ any, ctx context.Context, item *wrapperspb.StringValue) (*wrapperspb.Int64Value, error) {
		price, err := understudy.Fetch(ctx, func(ctx context.Context) (int64, error) {
			return quote(ctx, item.Value)
		})
		if err != nil {
			return nil, err
		}

		total, _ := spent.Get(ctx, understudy.Key("ada"))
		total.Value += price
		spent.Put(ctx, understudy.Key("ada"), total)
		return total, nil
	}

	shop := testservice.Describe("example.Shop", testservice.Unary("Buy", buy))
	g := group{etcd: memory.NewStore(),
		register: func(r grpc.ServiceRegistrar) { r.RegisterService(&shop, struct{}{}) }}
	defer g.joinWith("alone", replica.Tables(spent), replica.WithOrdinaryHandlers())()
	conn := g.dial()
	defer func() { must(conn.Close()) }()

	for _, item := range []string{"tea", "milk"} {
		total := new(wrapperspb.Int64Value)
		must(conn.Invoke(context.Background(), "/example.Shop/Buy", wrapperspb.String(item), total))
		fmt.Println(total.Value)
	}
	// Output:
	// 300
	// 700
}

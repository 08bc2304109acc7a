package understudy_test

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

var payout = understudy.NewTask[*wrapperspb.Int64Value, *wrapperspb.StringValue]("payout", 48*time.Hour)

// The provider pays, but its first answer is lost. The retry has the same key, so it pays once.
func ExampleTask() {
	paid := map[string]bool{} // the provider's memory
	pay := func(_ context.Context, key string, cents *wrapperspb.Int64Value) (*wrapperspb.StringValue, error) {
		if !paid[key] {
			paid[key] = true
			fmt.Println("paid", cents.Value)
			return nil, errors.New("connection reset")
		}
		return wrapperspb.String("receipt 7"), nil
	}

	recorded := make(chan string)
	record := func(_ context.Context, key understudy.Path, _ *wrapperspb.Int64Value, r *wrapperspb.StringValue) error {
		recorded <- fmt.Sprint(key, ": ", r.Value) // only for this example: a handler must not block
		return nil
	}

	withdraw := func(_ any, ctx context.Context, req *testpb.PingRequest) (*testpb.PingResponse, error) {
		payout.Start(ctx, understudy.Key("ada", req.Value), wrapperspb.Int64(100))
		return new(testpb.PingResponse), nil
	}
	desc := testservice.Describe(testpb.TestService_ServiceDesc.ServiceName, testservice.Unary("Ping", withdraw))
	g := group{etcd: memory.NewStore(),
		register: func(s grpc.ServiceRegistrar) { s.RegisterService(&desc, struct{}{}) }}
	stop := g.joinWith("alone", replica.Tables(payout.Handle(pay, record)))
	conn := g.dial()
	defer stop()
	defer conn.Close()

	_, err := testpb.NewTestServiceClient(conn).Ping(context.Background(), &testpb.PingRequest{Value: "order-1"})
	must(err)
	fmt.Println(<-recorded)
	// Output:
	// paid 100
	// ada/order-1: receipt 7
}

var (
	holds   = understudy.NewTable[*wrapperspb.StringValue]("holds")
	holdEnd = understudy.NewTimer("hold-end")
)

// A seat is freed unless its holder pays in time.
func ExampleTimer() {
	freed := make(chan string)
	free := func(ctx context.Context, seat understudy.Path) error {
		holds.Delete(ctx, seat)
		freed <- understudy.SplitKey(seat)[0] // only for this example: a handler must not block
		return nil
	}
	hold := func(_ any, ctx context.Context, _ *testpb.PingRequest) (*testpb.PingResponse, error) {
		for _, seat := range []string{"1A", "1B"} {
			holds.Put(ctx, understudy.Key(seat), wrapperspb.String("ada"))
			holdEnd.Set(ctx, understudy.Key(seat), understudy.Now(ctx).Add(10*time.Millisecond))
		}
		holdEnd.Cancel(ctx, understudy.Key("1A")) // paid
		return new(testpb.PingResponse), nil
	}
	desc := testservice.Describe(testpb.TestService_ServiceDesc.ServiceName, testservice.Unary("Ping", hold))
	g := group{etcd: memory.NewStore(),
		register: func(s grpc.ServiceRegistrar) { s.RegisterService(&desc, struct{}{}) }}
	stop := g.joinWith("alone", replica.Tables(holds, holdEnd.Handle(free)))
	conn := g.dial()
	defer stop()
	defer conn.Close()

	_, err := testpb.NewTestServiceClient(conn).Ping(context.Background(), new(testpb.PingRequest))
	must(err)
	fmt.Println("freed", <-freed)
	// Output: freed 1B
}

// A handler's call to a one-way method enters a replicated outbox. The handler does not wait, and
// the other group executes the call once.
func Example_outbox() {
	mail := make(chan string)
	mailer := testservice.Describe("example.Mailer", testservice.Unary("Send",
		func(_ any, _ context.Context, text *wrapperspb.StringValue) (*emptypb.Empty, error) {
			mail <- text.Value
			return new(emptypb.Empty), nil
		}).OneWay())
	mailers := group{etcd: memory.NewStore(),
		register: func(r grpc.ServiceRegistrar) { r.RegisterService(&mailer, struct{}{}) }}
	defer mailers.joinWith("mailer", replica.Stateless())()
	toMailer := mailers.dial()
	defer func() { must(toMailer.Close()) }()

	shop := &service{ping: func(ctx context.Context, req *testpb.PingRequest) {
		receipt := wrapperspb.String("receipt for " + req.Value)
		must(toMailer.Invoke(ctx, "/example.Mailer/Send", receipt, new(emptypb.Empty)))
	}}
	shops := group{etcd: memory.NewStore(), register: shop.register}
	defer shops.joinWith("shop", replica.Stateless(), pingStreams, replica.WithCallees(toMailer))()
	toShop := shops.dial()
	defer func() { must(toShop.Close()) }()

	_, err := testpb.NewTestServiceClient(toShop).Ping(context.Background(), &testpb.PingRequest{Value: "tea"})
	fmt.Println("ordered:", err == nil)
	fmt.Println(<-mail)
	// Output:
	// ordered: true
	// receipt for tea
}

package understudy_test

import (
	"context"
	"fmt"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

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

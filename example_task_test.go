package understudy_test

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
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

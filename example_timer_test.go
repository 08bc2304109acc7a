package understudy_test

import (
	"context"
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

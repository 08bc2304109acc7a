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

// The second release renames a table. It converts the rows once the first release has stopped.
func ExampleMigration() {
	pageViews := understudy.NewTable[*wrapperspb.Int64Value]("page-views")
	rename := understudy.NewMigration("rename-visits")
	move := func(ctx context.Context, key understudy.Path, n *wrapperspb.Int64Value) error {
		pageViews.Put(ctx, key, n)
		visits.Delete(ctx, key)
		return nil
	}

	first := serviceOf(func(ctx context.Context, page string) string {
		n, _ := visits.Get(ctx, understudy.Key(page))
		visits.Put(ctx, understudy.Key(page), wrapperspb.Int64(n.Value+1))
		return fmt.Sprint(n.Value+1, " visits")
	})
	second := serviceOf(func(ctx context.Context, page string) string {
		if !rename.Done(ctx) { // a real service would serve both forms
			return "migrating"
		}
		n, _ := pageViews.Get(ctx, understudy.Key(page))
		return fmt.Sprint(n.Value, " page views")
	})

	g := group{etcd: memory.NewStore(), register: first}
	stopFirst := g.joinWith("a", replica.Tables(visits))
	conn := g.dial()
	defer conn.Close()
	call := func() string {
		resp, err := testpb.NewTestServiceClient(conn).Ping(context.Background(), &testpb.PingRequest{Value: "home"})
		must(err)
		return resp.Value
	}
	fmt.Println(call())

	g.register = second
	defer g.joinWith("b", replica.Tables(visits, pageViews, visits.Migrate(rename, move)))()
	stopFirst()
	for call() == "migrating" {
		time.Sleep(10 * time.Millisecond)
	}
	fmt.Println(call())
	// Output:
	// 1 visits
	// 1 page views
}

// pinger replies to Ping with the result of a function.
type pinger struct {
	testpb.UnimplementedTestServiceServer
	reply func(ctx context.Context, value string) string
}

func (p pinger) Ping(ctx context.Context, req *testpb.PingRequest) (*testpb.PingResponse, error) {
	return &testpb.PingResponse{Value: p.reply(ctx, req.Value)}, nil
}

func serviceOf(reply func(context.Context, string) string) func(grpc.ServiceRegistrar) {
	return func(s grpc.ServiceRegistrar) {
		testpb.RegisterTestServiceServer(testservice.UnaryOnly(s), pinger{reply: reply})
	}
}

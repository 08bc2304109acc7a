package understudy_test

import (
	"context"
	"fmt"
	"sync"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
)

var visits = understudy.NewTable[*wrapperspb.Int64Value]("visits")

// An error rolls back the call's writes.
func ExampleTable() {
	call, stop := serveTable(func(ctx context.Context, name string) error {
		count, _ := visits.Get(ctx, understudy.Key(name))
		count.Value++
		visits.Put(ctx, understudy.Key(name), count)
		if count.Value > 1 {
			return status.Errorf(codes.AlreadyExists, "visit %d", count.Value)
		}
		return nil
	})
	defer stop()
	for range 3 {
		fmt.Println(call("ada"))
	}
	// Output:
	// <nil>
	// rpc error: code = AlreadyExists desc = visit 2
	// rpc error: code = AlreadyExists desc = visit 2
}

// A call may use the rows below its key, and lists them in order.
func ExampleTable_Scan() {
	call, stop := serveTable(func(ctx context.Context, user string) error {
		for _, day := range []int{10, 9, 11} {
			visits.Put(ctx, understudy.Key(user, day), wrapperspb.Int64(int64(day)))
		}
		for key := range visits.Scan(ctx, understudy.Key(user), understudy.After(understudy.Key(user, 9))) {
			fmt.Println(key)
		}
		return nil
	}, replica.WithKey(testpb.TestService_Ping_FullMethodName, "value"))
	defer stop()
	must(call("ada"))
	// Output:
	// ada/00000000000000000010
	// ada/00000000000000000011
}

// Any string is one name, also in a key option, which can join fields as Key does.
func ExampleKey() {
	call, stop := serveTable(func(ctx context.Context, user string) error {
		key := understudy.Key(user, 0)
		visits.Put(ctx, key, wrapperspb.Int64(1))
		fmt.Println(key)
		return nil
	}, replica.WithKey(testpb.TestService_Ping_FullMethodName, "value/sleep_time_ms"))
	defer stop()
	must(call("ada"))
	must(call("ada/other"))
	fmt.Println(status.Convert(call("")).Message())
	// Output:
	// ada/00000000000000000000
	// ada.~other/00000000000000000000
	// understudy: invalid key in "value/sleep_time_ms": a name is empty
}

// A key can be a part of a longer key. A string is always a name, unless it is converted.
func ExamplePath() {
	home := understudy.Key("homes", "ada")
	file := "notes/todo"

	fmt.Println(understudy.Key(home, file))
	fmt.Println(understudy.Key(home, understudy.Path(file)))
	// Output:
	// homes/ada/notes.~todo
	// homes/ada/notes/todo
}

func ExampleSplitKey() {
	fmt.Printf("%q\n", understudy.SplitKey(understudy.Key("markets", "BTC/USD")))
	// Output: ["markets" "BTC/USD"]
}

var mostVisited = understudy.NewIndex(visits, 1, "-value")

// An index sorts the rows below a key by their fields.
func ExampleIndex() {
	call, stop := serveTable(func(ctx context.Context, user string) error {
		for page, count := range map[string]int64{"home": 7, "help": 1, "cart": 30} {
			visits.Put(ctx, understudy.Key(user, page), wrapperspb.Int64(count))
		}
		for key, count := range mostVisited.Scan(ctx, understudy.Key(user), understudy.Before(1)) {
			fmt.Println(key, count.Value)
		}
		return nil
	}, replica.WithKey(testpb.TestService_Ping_FullMethodName, "value"))
	defer stop()
	must(call("ada"))
	// Output:
	// ada/cart 30
	// ada/home 7
}

// With a key option, a handler that waits blocks only its own key.
func ExampleTable_keys() {
	waiting := make(chan struct{})
	proceed := make(chan struct{})
	call, stop := serveTable(func(ctx context.Context, name string) error {
		visits.Put(ctx, understudy.Key(name), wrapperspb.Int64(1))
		_, err := understudy.SideEffect(ctx, "wait", func(context.Context) ([]byte, error) {
			if name == "slow" {
				close(waiting)
				<-proceed
			}
			return nil, nil
		})
		return err
	}, replica.WithKey(testpb.TestService_Ping_FullMethodName, "value"))
	defer stop()

	var wg sync.WaitGroup
	wg.Go(func() { fmt.Println("slow:", call("slow")) })
	<-waiting
	fmt.Println("fast:", call("fast"))
	close(proceed)
	wg.Wait()
	// Output:
	// fast: <nil>
	// slow: <nil>
}

// An ordered stream can wait for a change of its key's rows.
func ExampleTable_stream() {
	// Each call counts a visit, and waits for a second visitor with the same key.
	meet := func(_ any, stream grpc.ServerStream) error {
		ctx := stream.Context()
		req := new(testpb.PingListRequest)
		if err := stream.RecvMsg(req); err != nil {
			return err
		}
		count, _ := visits.Get(ctx, understudy.Key(req.Value))
		visits.Put(ctx, understudy.Key(req.Value), wrapperspb.Int64(count.Value+1))
		if err := understudy.Wait(ctx, understudy.NoTimeout, func() bool {
			count, _ = visits.Get(ctx, understudy.Key(req.Value))
			return count.Value >= 2
		}); err != nil {
			return err
		}
		return stream.SendMsg(&testpb.PingListResponse{Counter: int32(count.Value)})
	}
	desc := grpc.ServiceDesc{ServiceName: testpb.TestService_ServiceDesc.ServiceName,
		Streams: []grpc.StreamDesc{{StreamName: "PingList", ServerStreams: true, Handler: meet}}}
	g := group{etcd: memory.NewStore(), register: func(s grpc.ServiceRegistrar) { s.RegisterService(&desc, nil) }}
	const method = testpb.TestService_PingList_FullMethodName
	defer g.joinWith("alone", replica.Tables(visits), replica.WithOrdered(method), replica.WithKey(method, "value"))()
	conn := g.dial()
	defer conn.Close()

	var streams []testpb.TestService_PingListClient
	for range 2 {
		stream, err := testpb.NewTestServiceClient(conn).PingList(context.Background(),
			&testpb.PingListRequest{Value: "lobby"})
		must(err)
		streams = append(streams, stream)
	}
	for _, stream := range streams {
		reply, err := stream.Recv()
		fmt.Println(reply.GetCounter(), err)
	}
	// Output:
	// 2 <nil>
	// 2 <nil>
}

// serveTable runs one replica with the table visits, whose method Ping calls handle.
func serveTable(handle func(context.Context, string) error, opts ...replica.Option) (func(string) error, func()) {
	desc := testservice.Describe(testpb.TestService_ServiceDesc.ServiceName, testservice.Unary("Ping",
		func(_ any, ctx context.Context, req *testpb.PingRequest) (*testpb.PingResponse, error) {
			return new(testpb.PingResponse), handle(ctx, req.GetValue())
		}))
	g := group{etcd: memory.NewStore(),
		register: func(s grpc.ServiceRegistrar) { s.RegisterService(&desc, struct{}{}) }}
	stopReplica := g.joinWith("alone", replica.Tables(visits, mostVisited), opts...)
	conn := g.dial()
	call := func(value string) error {
		_, err := testpb.NewTestServiceClient(conn).Ping(context.Background(), &testpb.PingRequest{Value: value})
		return err
	}
	return call, func() {
		must(conn.Close())
		stopReplica()
	}
}

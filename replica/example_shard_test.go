package replica_test

import (
	"context"
	"fmt"
	"log"
	"net"
	"path"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/mover"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

var guests = understudy.NewTable[*wrapperspb.BoolValue]("guests")

type hotel struct {
	testpb.UnimplementedTestServiceServer
}

// Ping adds a guest, whose name is the key.
func (hotel) Ping(ctx context.Context, req *testpb.PingRequest) (*testpb.PingResponse, error) {
	guests.Put(ctx, req.Value, wrapperspb.Bool(true))
	return new(testpb.PingResponse), nil
}

// PingList has no key, so it lists the guests of one shard.
func (hotel) PingList(_ *testpb.PingListRequest, s grpc.ServerStreamingServer[testpb.PingListResponse]) error {
	for name := range guests.Scan(s.Context(), "") {
		if err := s.Send(&testpb.PingListResponse{Value: name}); err != nil {
			return err
		}
	}
	return nil
}

// Two groups share the keys of one service. Calls with a key find their group, and a call without
// one names it.
func ExampleWithShard() {
	ctx, store := context.Background(), memory.NewStore()
	for _, shard := range []string{"s1", "s2"} {
		r, err := replica.New(ctx, "hotel", replica.Tables(guests), replica.WithShard(shard), replica.WithStore(store),
			replica.WithKey(testpb.TestService_Ping_FullMethodName, "value"),
			replica.WithReadOnly(testpb.TestService_PingList_FullMethodName,
				testpb.TestService_PingStream_FullMethodName, testpb.TestService_PingClientStream_FullMethodName))
		if err != nil {
			log.Fatal(err)
		}
		s := grpc.NewServer(interceptor.ServerOptions(r)...)
		testpb.RegisterTestServiceServer(r.Registrar(s), hotel{})
		lis, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			log.Fatal(err)
		}
		go r.Serve(ctx, s, lis)
		defer r.Stop(ctx)
	}
	initShards(store, "hotel", "hotel.s1", "hotel.s2") // understudyctl shards init hotel

	conn, err := grpc.NewClient("replicated:///hotel", append(interceptor.DialOptions(transport.WithStore(store)),
		grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()
	client := testpb.NewTestServiceClient(conn)
	for _, name := range []string{"ada", "ada/child", "grace", "edsger"} {
		if _, err := client.Ping(ctx, &testpb.PingRequest{Value: name}); err != nil {
			log.Fatal(err)
		}
	}
	groups, err := transport.Groups(ctx, conn)
	if err != nil {
		log.Fatal(err)
	}
	for _, group := range groups {
		list, err := client.PingList(ctx, new(testpb.PingListRequest), transport.CallGroup(group))
		if err != nil {
			log.Fatal(err)
		}
		for guest, err := list.Recv(); err == nil; guest, err = list.Recv() {
			fmt.Println(path.Dir(group), guest.Value)
		}
	}
	// Output:
	// hotel.s1 grace
	// hotel.s1 ada
	// hotel.s1 ada/child
	// hotel.s2 edsger
}

// initShards does what understudyctl shards init does, which needs a store outside this process.
func initShards(store election.Store, service string, groups ...string) {
	m := mover.New(mover.Config{Service: service, Store: store,
		Dial: func(r election.Replica) (*grpc.ClientConn, error) {
			return grpc.NewClient(r.PeerAddr, grpc.WithTransportCredentials(insecure.NewCredentials()))
		}})
	defer m.Close()
	if err := m.Init(context.Background(), groups...); err != nil {
		log.Fatal(err)
	}
}

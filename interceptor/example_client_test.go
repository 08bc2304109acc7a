package interceptor_test

import (
	"context"
	"fmt"
	"log"
	"net"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/interceptors/timeout"
	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

func ExampleUnaryClientInterceptor() {
	ctx := context.Background()
	store := memory.NewStore()
	stop := servePings(ctx, store)
	defer stop()

	r := transport.NewResolver(transport.WithStore(store.Client("pings")))
	conn, err := grpc.NewClient("replicated:///pings",
		grpc.WithResolvers(r),
		grpc.WithChainUnaryInterceptor(
			timeout.UnaryClientInterceptor(time.Minute), // covers all attempts
			interceptor.UnaryClientInterceptor(r),
		),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()

	reply, err := testpb.NewTestServiceClient(conn).Ping(ctx, &testpb.PingRequest{Value: "hello"})
	fmt.Println(reply.GetValue(), err)
	// Output: hello <nil>
}

func ExampleStreamClientInterceptor() {
	ctx := context.Background()
	store := memory.NewStore()
	stop := servePings(ctx, store)
	defer stop()

	r := transport.NewResolver(transport.WithStore(store.Client("pings")))
	conn, err := grpc.NewClient("replicated:///pings",
		grpc.WithResolvers(r),
		grpc.WithChainStreamInterceptor(interceptor.StreamClientInterceptor(r)),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()

	stream, err := testpb.NewTestServiceClient(conn).PingList(ctx, &testpb.PingListRequest{Value: "hello"})
	if err != nil {
		log.Fatal(err)
	}
	reply, err := stream.Recv()
	fmt.Println(reply.GetValue(), err)
	// Output: hello <nil>
}

// servePings starts a group of one replica.
func servePings(ctx context.Context, store *memory.Store) (stop func()) {
	r, err := replica.New(ctx, "etcd:///pings", replica.Stateless(), pingStreams,
		replica.WithStore(store.Client("pings")))
	if err != nil {
		log.Fatal(err)
	}
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	testpb.RegisterTestServiceServer(r.Registrar(s), &testpb.TestPingService{})
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	go func() { _ = r.Serve(ctx, s, lis) }()
	return func() { _ = r.Stop(ctx) }
}

// Handlers use this connection to call an unreplicated server. Outside a handler, as here, it
// behaves like a plain connection.
func ExampleExternalDialOptions() {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	s := grpc.NewServer()
	testpb.RegisterTestServiceServer(s, &visits{})
	go func() { _ = s.Serve(lis) }()
	defer s.Stop()

	conn, err := grpc.NewClient(lis.Addr().String(),
		append(interceptor.ExternalDialOptions(), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()

	reply, err := testpb.NewTestServiceClient(conn).Ping(context.Background(), &testpb.PingRequest{Value: "Ada"})
	fmt.Println(reply.GetValue(), err)
	// Output: hello Ada <nil>
}

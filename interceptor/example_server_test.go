package interceptor_test

import (
	"context"
	"fmt"
	"log"
	"net"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

// The interceptors chain with other middleware.
func ExampleUnaryServerInterceptor() {
	ctx := context.Background()
	store := memory.NewStore()
	service := &visits{}
	r, err := replica.New(ctx, "etcd:///visits", replica.State(service), pingStreams,
		replica.WithStore(store.Client("visits")),
		replica.WithoutContextValues()) // logCall adds no value that a handler needs
	if err != nil {
		log.Fatal(err)
	}
	logCall := func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		fmt.Println("serving", info.FullMethod)
		return next(ctx, req)
	}
	s := grpc.NewServer(
		grpc.ChainUnaryInterceptor(interceptor.UnaryServerInterceptor(r), logCall),
		grpc.ChainStreamInterceptor(interceptor.StreamServerInterceptor(r)),
	)
	testpb.RegisterTestServiceServer(r.Registrar(s), service)
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	go func() { _ = r.Serve(ctx, s, lis) }()

	opts := append(interceptor.DialOptions(transport.WithStore(store.Client("visits"))),
		grpc.WithTransportCredentials(insecure.NewCredentials()))
	conn, err := grpc.NewClient("replicated:///visits", opts...)
	if err != nil {
		log.Fatal(err)
	}
	reply, err := testpb.NewTestServiceClient(conn).Ping(ctx, &testpb.PingRequest{Value: "Ada"})
	fmt.Println(reply.GetValue(), err)
	_ = conn.Close()
	_ = r.Stop(ctx)
	// Output:
	// serving /testing.testpb.v1.TestService/Ping
	// hello Ada <nil>
}

// A server needs both interceptors, even if it has no streaming methods.
func ExampleStreamServerInterceptor() {
	ctx := context.Background()
	store := memory.NewStore()
	service := &visits{}
	r, err := replica.New(ctx, "etcd:///visits", replica.State(service), pingStreams,
		replica.WithStore(store.Client("visits")))
	if err != nil {
		log.Fatal(err)
	}
	s := grpc.NewServer(
		grpc.UnaryInterceptor(interceptor.UnaryServerInterceptor(r)),
		grpc.StreamInterceptor(interceptor.StreamServerInterceptor(r)),
	)
	testpb.RegisterTestServiceServer(r.Registrar(s), service)
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	go func() { _ = r.Serve(ctx, s, lis) }()

	fmt.Println("ready:", r.Ready(ctx) == nil)
	_ = r.Stop(ctx)
	// Output: ready: true
}

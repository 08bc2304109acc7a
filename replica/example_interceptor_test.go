package replica_test

import (
	"context"
	"fmt"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

// echoService returns each request's value.
type echoService struct {
	testpb.UnimplementedTestServiceServer
}

func (echoService) Ping(_ context.Context, req *testpb.PingRequest) (*testpb.PingResponse, error) {
	return &testpb.PingResponse{Value: req.GetValue()}, nil
}

func (echoService) PingStream(
	stream grpc.BidiStreamingServer[testpb.PingStreamRequest, testpb.PingStreamResponse],
) error {
	for {
		req, err := stream.Recv()
		if err != nil {
			return err
		}
		if err := stream.Send(&testpb.PingStreamResponse{Value: req.GetValue()}); err != nil {
			return err
		}
	}
}

// serveEcho starts a group of one replica and connects a client.
func serveEcho(opt replica.Option) (client testpb.TestServiceClient, stop func()) {
	ctx := context.Background()
	etcd := memory.NewStore()
	r, err := replica.New(ctx, "etcd:///echo", replica.Stateless(), pingStreams,
		replica.WithStore(etcd.Client("echo")), opt)
	if err != nil {
		panic(err)
	}
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	testpb.RegisterTestServiceServer(r.Registrar(s), echoService{})
	lis := listen()
	served := make(chan error, 1)
	go func() { served <- r.Serve(ctx, s, lis) }()
	conn, err := grpc.NewClient("replicated:///echo", append(interceptor.DialOptions(
		transport.WithStore(etcd.Client("echo"))), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		panic(err)
	}
	return testpb.NewTestServiceClient(conn), func() {
		_ = conn.Close()
		_ = r.Stop(ctx)
		_ = <-served
	}
}

// This interceptor rejects repeated values. The set of seen values is state, so the interceptor
// must run on every replica.
func ExampleWithReplicatedUnaryInterceptor() {
	seen := map[string]bool{}
	client, stop := serveEcho(replica.WithReplicatedUnaryInterceptor(func(
		ctx context.Context, req any, _ *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
	) (any, error) {
		value := req.(*testpb.PingRequest).GetValue()
		if seen[value] {
			return nil, status.Errorf(codes.AlreadyExists, "duplicate value %s", value)
		}
		seen[value] = true
		return handler(ctx, req)
	}))
	defer stop()

	for range 2 {
		reply, err := client.Ping(context.Background(), &testpb.PingRequest{Value: "hello"})
		fmt.Printf("%q %v\n", reply.GetValue(), status.Code(err))
	}
	// Output:
	// "hello" OK
	// "" AlreadyExists
}

// This interceptor allows one stream at a time. All replicas reject the same streams.
func ExampleWithReplicatedStreamInterceptor() {
	busy := false
	client, stop := serveEcho(replica.WithReplicatedStreamInterceptor(func(
		srv any, stream grpc.ServerStream, _ *grpc.StreamServerInfo, handler grpc.StreamHandler,
	) error {
		if busy {
			return status.Error(codes.FailedPrecondition, "another stream is open")
		}
		busy = true
		defer func() { busy = false }()
		return handler(srv, stream)
	}))
	defer stop()

	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	for range 2 {
		stream, err := client.PingStream(ctx)
		if err != nil {
			fmt.Println(err)
			return
		}
		_ = stream.Send(&testpb.PingStreamRequest{Value: "hello"}) // Recv returns the stream's error
		reply, err := stream.Recv()
		fmt.Printf("%q %v\n", reply.GetValue(), status.Code(err))
	}
	// Output:
	// "hello" OK
	// "" FailedPrecondition
}

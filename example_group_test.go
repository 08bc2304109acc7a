package understudy_test

import (
	"context"
	"net"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

// group is a replica group for the examples. It uses an in-memory store instead of etcd.
type group struct {
	etcd     *memory.Store
	register func(grpc.ServiceRegistrar)
	option   replica.Option
}

// join starts a replica and waits until it is ready.
func (g group) join(name string) (stopReplica func()) {
	return g.joinWith(name, replica.Stateless(), g.option)
}

func (g group) joinWith(name string, kind replica.Kind, opts ...replica.Option) (stopReplica func()) {
	ctx := context.Background()
	r, err := replica.New(ctx, "etcd:///example", kind, append(opts, replica.WithName(name),
		replica.WithStore(g.etcd.Client("example")))...)
	must(err)
	s := grpc.NewServer(interceptor.ServerOptions(r)...)
	g.register(r.Registrar(s))
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	must(err)
	served := make(chan error, 1)
	go func() { served <- r.Serve(ctx, s, lis) }()
	must(r.Ready(ctx))
	return func() {
		_ = r.Stop(ctx) // stopping the last replica returns ErrLastInSync
		must(<-served)
	}
}

func (g group) dial() *grpc.ClientConn {
	conn, err := grpc.NewClient("replicated:///example", append(interceptor.DialOptions(
		transport.WithStore(g.etcd.Client("example"))), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	must(err)
	return conn
}

// serve runs a group of one replica.
func serve(s *service) (client testpb.TestServiceClient, stop func()) {
	g := group{memory.NewStore(), s.register, pingStreams}
	stopReplica := g.join("alone")
	conn := g.dial()
	return testpb.NewTestServiceClient(conn), func() {
		must(conn.Close())
		stopReplica()
	}
}

// service implements the generated test service with handlers that each example supplies.
type service struct {
	testpb.UnimplementedTestServiceServer
	ping   func(context.Context, *testpb.PingRequest)
	list   func(grpc.ServerStreamingServer[testpb.PingListResponse]) error
	upload func(grpc.ClientStreamingServer[testpb.PingClientStreamRequest, testpb.PingClientStreamResponse]) error
	chat   func(grpc.BidiStreamingServer[testpb.PingStreamRequest, testpb.PingStreamResponse]) error
}

func (s *service) register(to grpc.ServiceRegistrar) { testpb.RegisterTestServiceServer(to, s) }

func (s *service) Ping(ctx context.Context, req *testpb.PingRequest) (*testpb.PingResponse, error) {
	s.ping(ctx, req)
	return new(testpb.PingResponse), nil
}

func (s *service) PingList(
	_ *testpb.PingListRequest, stream grpc.ServerStreamingServer[testpb.PingListResponse],
) error {
	return s.list(stream)
}

func (s *service) PingClientStream(
	stream grpc.ClientStreamingServer[testpb.PingClientStreamRequest, testpb.PingClientStreamResponse],
) error {
	return s.upload(stream)
}

func (s *service) PingStream(
	stream grpc.BidiStreamingServer[testpb.PingStreamRequest, testpb.PingStreamResponse],
) error {
	return s.chat(stream)
}

func must(err error) {
	if err != nil {
		panic(err)
	}
}

// pingStreams declares the streaming methods of the example service.
var pingStreams = replica.WithOrdered(testpb.TestService_PingList_FullMethodName,
	testpb.TestService_PingStream_FullMethodName, testpb.TestService_PingClientStream_FullMethodName)

package replica_test

import (
	"context"
	"fmt"
	"net"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
)

type shop struct {
	testpb.UnimplementedTestServiceServer
}

func (shop) Ping(ctx context.Context, req *testpb.PingRequest) (*testpb.PingResponse, error) {
	return &testpb.PingResponse{Value: req.Value + " for " + understudy.Principal(ctx)}, nil
}

// An ordinary gRPC client repeats a call with an idempotency key, and receives the stored reply.
func ExampleWithStockClients() {
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		fmt.Println(err)
		return
	}
	principal := func(ctx context.Context) string {
		return metadata.ValueFromIncomingContext(ctx, "x-user")[0] // checked by verifyUser
	}
	r, err := replica.New(ctx, "etcd:///shop", replica.Stateless(), pingStreams, replica.WithoutContextValues(),
		replica.WithStore(memory.NewStore()), replica.WithStockClients(), replica.WithPrincipal(principal))
	if err != nil {
		fmt.Println(err)
		return
	}
	s := grpc.NewServer(append(interceptor.ServerOptions(r), grpc.ChainUnaryInterceptor(verifyUser))...)
	testpb.RegisterTestServiceServer(r.Registrar(s), shop{})
	served := make(chan error, 1)
	go func() { served <- r.Serve(ctx, s, lis) }()

	conn, err := grpc.NewClient(lis.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		fmt.Println(err)
		return
	}
	client := testpb.NewTestServiceClient(conn)
	order := metadata.AppendToOutgoingContext(ctx, "x-user", "ada", "authorization", "secret of ada",
		"idempotency-key", "order-1")
	for _, item := range []string{"tea", "tea", "coffee"} {
		var trailer metadata.MD
		reply, err := client.Ping(order, &testpb.PingRequest{Value: item}, grpc.Trailer(&trailer))
		fmt.Printf("%v %q replayed=%v\n", status.Code(err), reply.GetValue(), trailer["idempotent-replayed"])
	}

	_ = conn.Close()
	_ = r.Stop(ctx)
	_ = <-served
	// Output:
	// OK "tea for ada" replayed=[]
	// OK "tea for ada" replayed=[true]
	// InvalidArgument "" replayed=[]
}

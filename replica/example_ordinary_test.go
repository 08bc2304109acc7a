package replica_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"net"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
)

var tickets = understudy.NewTable[*testpb.PingRequest]("tickets")

type customerKey struct{}

// addCustomer stands for an interceptor that authenticates the caller.
func addCustomer(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	return next(context.WithValue(ctx, customerKey{}, metadata.ValueFromIncomingContext(ctx, "x-user")), req)
}

type boxOffice struct {
	testpb.UnimplementedTestServiceServer
}

func (boxOffice) Ping(ctx context.Context, req *testpb.PingRequest) (*testpb.PingResponse, error) {
	tickets.Put(ctx, understudy.Key(rand.Text()), req)
	return &testpb.PingResponse{Value: fmt.Sprint(req.GetValue(), " for ", ctx.Value(customerKey{}))}, nil
}

// The handler invents a random key, and reads the value of an interceptor.
func ExampleWithOrdinaryHandlers() {
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		fmt.Println(err)
		return
	}
	r, err := replica.New(ctx, "etcd:///box-office", replica.Tables(tickets), replica.WithOrdinaryHandlers(),
		pingStreams, replica.WithStore(memory.NewStore()), replica.WithStockClients(),
		replica.WithPrincipal(replica.Anonymous))
	if err != nil {
		fmt.Println(err)
		return
	}
	s := grpc.NewServer(append(interceptor.ServerOptions(r), grpc.ChainUnaryInterceptor(addCustomer))...)
	testpb.RegisterTestServiceServer(r.Registrar(s), boxOffice{})
	served := make(chan error, 1)
	go func() { served <- r.Serve(ctx, s, lis) }()

	conn, err := grpc.NewClient(lis.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		fmt.Println(err)
		return
	}
	asAda := metadata.AppendToOutgoingContext(ctx, "x-user", "ada")
	reply, err := testpb.NewTestServiceClient(conn).Ping(asAda, &testpb.PingRequest{Value: "a seat"})
	fmt.Println(reply.GetValue(), err)

	_ = conn.Close()
	_ = r.Stop(ctx)
	if err := <-served; err != nil {
		fmt.Println(err)
	}
	// Output: a seat for [ada] <nil>
}

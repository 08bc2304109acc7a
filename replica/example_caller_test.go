package replica_test

import (
	"context"
	"fmt"
	"net"
	"strings"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

// diary is a service that only the user ada may call.
type diary struct {
	testpb.UnimplementedTestServiceServer
}

func (diary) Ping(ctx context.Context, _ *testpb.PingRequest) (*testpb.PingResponse, error) {
	user := metadata.ValueFromIncomingContext(ctx, "x-user") // the same on every replica
	if len(user) != 1 || user[0] != "ada" {
		return nil, status.Errorf(codes.PermissionDenied, "%v may not write", user)
	}
	return &testpb.PingResponse{Value: "written"}, nil
}

// verifyUser rejects calls whose x-user does not match their token. It runs only on the primary.
// With mutual TLS it would check the peer certificate instead.
func verifyUser(
	ctx context.Context, req any, info *grpc.UnaryServerInfo, handler grpc.UnaryHandler,
) (any, error) {
	if strings.HasPrefix(info.FullMethod, "/grpc.health.v1.Health/") {
		return handler(ctx, req)
	}
	tokens := map[string]string{"secret of ada": "ada", "secret of eve": "eve"}
	user := metadata.ValueFromIncomingContext(ctx, "x-user")
	token := metadata.ValueFromIncomingContext(ctx, "authorization")
	if len(user) != 1 || len(token) != 1 || tokens[token[0]] != user[0] {
		return nil, status.Errorf(codes.Unauthenticated, "token does not belong to %v", user)
	}
	return handler(ctx, req)
}

// The handler authorizes calls by their x-user metadata. Clients can set any value, so a server
// interceptor authenticates it first.
func ExampleWithIncomingMetadata() {
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	etcd := memory.NewStore()
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		fmt.Println(err)
		return
	}
	r, err := replica.New(ctx, "etcd:///diary", replica.Stateless(), pingStreams,
		replica.WithStore(etcd.Client("diary")),
		replica.WithIncomingMetadata("x-user"), replica.WithoutContextValues())
	if err != nil {
		fmt.Println(err)
		return
	}
	s := grpc.NewServer(append(interceptor.ServerOptions(r), grpc.ChainUnaryInterceptor(verifyUser))...)
	testpb.RegisterTestServiceServer(r.Registrar(s), diary{})
	served := make(chan error, 1)
	go func() { served <- r.Serve(ctx, s, lis) }()

	conn, err := grpc.NewClient("replicated:///diary", append(interceptor.DialOptions(
		transport.WithStore(etcd.Client("diary"))), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		fmt.Println(err)
		return
	}
	for _, caller := range []struct{ user, token string }{
		{"ada", "secret of ada"}, {"eve", "secret of eve"}, {"ada", "secret of eve"},
	} {
		ctx := metadata.AppendToOutgoingContext(ctx, "x-user", caller.user, "authorization", caller.token)
		reply, err := testpb.NewTestServiceClient(conn).Ping(ctx, &testpb.PingRequest{})
		fmt.Println(caller.user, reply.GetValue(), status.Code(err))
	}

	_ = conn.Close()
	_ = r.Stop(ctx)
	_ = <-served
	// Output:
	// ada written OK
	// eve  PermissionDenied
	// ada  Unauthenticated
}

// pingStreams declares the streaming methods of the example service.
var pingStreams = replica.WithOrdered(testpb.TestService_PingList_FullMethodName,
	testpb.TestService_PingStream_FullMethodName, testpb.TestService_PingClientStream_FullMethodName)

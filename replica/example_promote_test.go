package replica_test

import (
	"context"
	"fmt"
	"log"
	"log/slog"
	"sync"
	"time"

	"github.com/grpc-ecosystem/go-grpc-middleware/v2/testing/testpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

// greeting replies with a text that depends on the release.
type greeting struct {
	testpb.UnimplementedTestServiceServer
	text string
}

func (g greeting) Ping(context.Context, *testpb.PingRequest) (*testpb.PingResponse, error) {
	return &testpb.PingResponse{Value: g.text}, nil
}

// Release 2 changes a reply on purpose, so it is quarantined until an operator promotes it.
func ExampleReplica_Promote() {
	var serving sync.WaitGroup
	defer serving.Wait()
	ctx, stop := context.WithTimeout(context.Background(), time.Minute)
	defer stop()
	etcd := memory.NewStore()
	start := func(text string, opts ...replica.Option) *replica.Replica {
		r, err := replica.New(ctx, "etcd:///greeter", replica.Stateless(), append(opts, pingStreams,
			replica.WithStore(etcd.Client("greeter")), replica.WithLogger(slog.New(slog.DiscardHandler)))...)
		if err != nil {
			log.Fatal(err)
		}
		s := grpc.NewServer(interceptor.ServerOptions(r)...)
		testpb.RegisterTestServiceServer(r.Registrar(s), greeting{text: text})
		serving.Go(func() { _ = r.Serve(ctx, s, listen()) })
		if err := r.Ready(ctx); err != nil {
			log.Fatal(err)
		}
		return r
	}
	start("hello", replica.WithName("a"), replica.WithVersion("1"))
	b := start("welcome", replica.WithName("b"), replica.WithVersion("2"), replica.WithCompatibleVersions("1"))

	conn, err := grpc.NewClient("replicated:///greeter", append(interceptor.DialOptions(
		transport.WithStore(etcd.Client("greeter"))), grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()
	greet := func() {
		reply, err := testpb.NewTestServiceClient(conn).Ping(ctx, &testpb.PingRequest{})
		fmt.Println(reply.GetValue(), err)
	}
	greet()
	for b.Status().Quarantine == "" && ctx.Err() == nil {
		time.Sleep(10 * time.Millisecond)
	}
	fmt.Println("promote:", b.Promote(ctx, true))
	greet()
	// Output:
	// hello <nil>
	// promote: <nil>
	// welcome <nil>
}

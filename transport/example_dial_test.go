package transport_test

import (
	"context"
	"fmt"
	"log"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/transport"
)

func ExampleNewResolver() {
	ctx := context.Background()
	store := memory.NewStore()
	stop := serveAudit(ctx, store)
	defer stop()

	r := transport.NewResolver(transport.WithStore(store.Client("audit")))
	opts := append(transport.ConnOptions(), grpc.WithResolvers(r),
		grpc.WithChainUnaryInterceptor(r.UnaryInterceptor()), grpc.WithChainStreamInterceptor(r.StreamInterceptor()))
	conn, err := grpc.NewClient("replicated:///audit",
		append(opts, grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()

	err = conn.Invoke(ctx, "/example.Audit/Record", wrapperspb.String("login"), new(emptypb.Empty))
	fmt.Println(err, transport.Flush(ctx, conn))
	// Output:
	// recorded login
	// <nil> <nil>
}

func ExampleWithFanOut() {
	ctx := context.Background()
	store := memory.NewStore()
	stop := serveAudit(ctx, store)
	defer stop()

	// This client sends each request to every replica, however low its call rate.
	opts := interceptor.DialOptions(transport.WithFanOut(), transport.WithStore(store.Client("audit")))
	conn, err := grpc.NewClient("replicated:///audit",
		append(opts, grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		log.Fatal(err)
	}
	defer conn.Close()

	err = conn.Invoke(ctx, "/example.Audit/Record", wrapperspb.String("login"), new(emptypb.Empty))
	fmt.Println(err, transport.Flush(ctx, conn))
	// Output:
	// recorded login
	// <nil> <nil>
}

func ExampleWithSeeds() {
	ctx := context.Background()
	store := memory.NewStore()
	stop := serveAudit(ctx, store)
	defer stop()
	seed := awaitReplica(ctx, store) // normally from the client's configuration

	conn := dialPlaintext("replicated:///audit", interceptor.DialOptions(transport.WithSeeds(seed)))
	defer conn.Close()

	err := conn.Invoke(ctx, "/example.Audit/Record", wrapperspb.String("login"), new(emptypb.Empty))
	fmt.Println(err, transport.Flush(ctx, conn))
	// Output:
	// recorded login
	// <nil> <nil>
}

// awaitReplica returns the address of the audit group's first replica.
func awaitReplica(ctx context.Context, store *memory.Store) string {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	for view := range store.Client("audit").Watch(ctx) {
		if len(view.Replicas) > 0 {
			return view.Replicas[0].Addr
		}
	}
	return ""
}

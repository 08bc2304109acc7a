package server_test

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/journal/archive"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/server"
	"github.com/understudy-rpc/understudy/server/client"
	"github.com/understudy-rpc/understudy/transport"
)

// This is a complete program with its own main and grpc.Server. The tests run it as a process.
func ExampleParseFlags() {
	n, err := server.New(server.ParseFlags("counter"), replica.Tables(totals),
		server.WithOrdinaryHandlers(), server.WithProcessTuning(), server.WithArchive(archive.OpenDir))
	if err != nil {
		log.Fatal(err)
	}

	s := grpc.NewServer(n.ServerOptions()...)
	register(n.Registrar(s))

	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	if err := n.Serve(ctx, s); err != nil {
		log.Fatal(err)
	}
}

// The server keeps its own interceptor. Here a replica and its client share a store in memory.
func ExampleNew() {
	c := server.Config{Config: client.Config{Dev: true, Store: memory.NewStore()}, Service: "counter"}
	n, err := server.New(c, replica.Tables(totals), server.WithOrdinaryHandlers())
	if err != nil {
		log.Fatal(err)
	}

	printCall := func(ctx context.Context, req any, info *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
		fmt.Println(info.FullMethod)
		return next(ctx, req)
	}
	s := grpc.NewServer(n.ServerOptions(grpc.ChainUnaryInterceptor(printCall))...)
	register(n.Registrar(s))

	ctx, stop := context.WithCancel(context.Background())
	stopped := make(chan error)
	go func() { stopped <- n.Serve(ctx, s) }()

	conn, err := c.Dial("counter")
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(add(ctx, conn, 2))

	_ = conn.Close()
	stop()
	fmt.Println(<-stopped)
	// Output:
	// /test.Counter/Add
	// 2 <nil>
	// <nil>
}

type userKey struct{}

// authenticate adds the owner of the call's API key to ctx.
func authenticate(ctx context.Context) (context.Context, error) {
	owners := map[string]string{"key-1": "ada", "key-2": "bob"}
	keys := metadata.ValueFromIncomingContext(ctx, "x-api-key")
	if len(keys) != 1 || owners[keys[0]] == "" {
		return nil, status.Error(codes.Unauthenticated, "unknown API key")
	}
	return context.WithValue(ctx, userKey{}, owners[keys[0]]), nil
}

func userOf(ctx context.Context) string {
	user, _ := ctx.Value(userKey{}).(string)
	return user
}

func authenticateCall(ctx context.Context, req any, _ *grpc.UnaryServerInfo, next grpc.UnaryHandler) (any, error) {
	ctx, err := authenticate(ctx)
	if err != nil {
		return nil, err
	}
	return next(ctx, req)
}

// An apiKey is sent with each call, and with the session stream.
type apiKey string

func (k apiKey) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return map[string]string{"x-api-key": string(k)}, nil
}

func (apiKey) RequireTransportSecurity() bool { return false }

func asUser(name string, key apiKey) []client.Option {
	return []client.Option{
		client.WithDialOptions(grpc.WithPerRPCCredentials(key)),
		client.WithTransportOptions(transport.WithPrincipal(func(context.Context) string { return name })),
	}
}

// Both users send the same idempotency key. Only Ada's second call is a retry.
func ExampleWithUser() {
	ctx, stop := context.WithCancel(context.Background())
	c := server.Config{Config: client.Config{Dev: true, Store: memory.NewStore()}, Service: "counter"}
	stopped := make(chan error)
	go func() {
		stopped <- server.Run(ctx, c, replica.Tables(totals), register, server.WithOrdinaryHandlers(),
			server.WithUser(authenticate, userOf),
			server.WithServerOptions(grpc.ChainUnaryInterceptor(authenticateCall)))
	}()

	call := func(user string, key apiKey) {
		conn, err := c.Dial("counter", asUser(user, key)...)
		if err != nil {
			log.Fatal(err)
		}
		defer conn.Close()
		total, err := add(metadata.AppendToOutgoingContext(ctx, "idempotency-key", "1"), conn, 1)
		fmt.Println(user, total, status.Code(err))
	}
	call("ada", "key-1")
	call("bob", "key-2")
	call("ada", "key-1")
	call("eve", "guess")

	stop()
	fmt.Println(<-stopped)
	// Output:
	// ada 1 OK
	// bob 2 OK
	// ada 1 OK
	// eve 0 Unauthenticated
	// <nil>
}

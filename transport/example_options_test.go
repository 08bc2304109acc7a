package transport_test

import (
	"context"
	"crypto/tls"
	"fmt"
	"log"
	"log/slog"
	"net"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/transport"
)

func dialPlaintext(target string, opts []grpc.DialOption) *grpc.ClientConn {
	conn, err := grpc.NewClient(target, append(opts, grpc.WithTransportCredentials(insecure.NewCredentials()))...)
	if err != nil {
		log.Fatal(err)
	}
	return conn
}

func Example_options() {
	ctx := context.Background()
	store := memory.NewStore()
	stop := serveAudit(ctx, store)
	defer stop()

	var monitor transport.Monitor
	start := time.Now()
	conn := dialPlaintext("replicated:///audit", interceptor.DialOptions(
		transport.WithStore(store.Client("audit")), // instead of etcd
		transport.WithLevel(understudy.Direct),
		transport.WithServiceConfig(`{"methodConfig": [{"name": [{}], "timeout": "20s"}]}`),
		transport.WithUnreplicated("example.Debug"),
		transport.WithLogger(slog.Default()),
		transport.WithClock(func() time.Duration { return time.Since(start) }), // for tests
		transport.WithMonitor(&monitor),
	))
	defer conn.Close()

	err := conn.Invoke(ctx, "/example.Audit/Record", wrapperspb.String("login"), new(emptypb.Empty),
		transport.CallLevel(understudy.Stable))
	fmt.Println(err, transport.Flush(ctx, conn))
	fmt.Println("calls:", monitor.Stats().Calls)
	// Output:
	// recorded login
	// <nil> <nil>
	// calls: 1
}

func ExampleWithDefaultTimeout() {
	// The group has no replicas, so the call waits until the timeout expires.
	conn := dialPlaintext("replicated:///greeter", interceptor.DialOptions(
		transport.WithStore(memory.NewStore()), transport.WithDefaultTimeout(10*time.Millisecond)))
	defer conn.Close()

	err := conn.Invoke(context.Background(), "/example.Greeter/Hello", new(emptypb.Empty), new(emptypb.Empty))
	fmt.Println(status.Code(err))
	// Output: Unknown
}

func ExampleWithEtcd() {
	conn := dialPlaintext("replicated://etcd-0:2379,etcd-1:2379/audit", interceptor.DialOptions(
		transport.WithEtcd(&tls.Config{MinVersion: tls.VersionTLS13}, "reader", "password")))
	defer conn.Close()

	fmt.Println(conn.GetState()) // etcd is dialed on the first call
	// Output: IDLE
}

func ExampleWithHandlerCallsOnly() {
	conn := dialPlaintext("replicated://127.0.0.1:2379/audit",
		interceptor.DialOptions(transport.WithHandlerCallsOnly()))
	defer conn.Close()

	// This context does not come from a replicated handler.
	err := conn.Invoke(context.Background(), "/example.Audit/Record", wrapperspb.String("login"), new(emptypb.Empty))
	fmt.Println(status.Code(err))
	// Output: FailedPrecondition
}

func Example_externalServer() {
	lis, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		log.Fatal(err)
	}
	plain := grpc.NewServer()
	healthpb.RegisterHealthServer(plain, health.NewServer())
	go func() { _ = plain.Serve(lis) }()
	defer plain.Stop()

	conn := dialPlaintext(lis.Addr().String(), interceptor.ExternalDialOptions())
	defer conn.Close()

	// With a replicated handler's context, only the primary sends the call and the backups reuse
	// its result. With any other context, as here, it is an ordinary call.
	reply, err := healthpb.NewHealthClient(conn).Check(context.Background(), new(healthpb.HealthCheckRequest))
	fmt.Println(reply.GetStatus(), err)
	// Output: SERVING <nil>
}

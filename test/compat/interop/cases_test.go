package interop

import (
	"context"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/interop"
	testgrpc "google.golang.org/grpc/interop/grpc_testing"

	"github.com/understudy-rpc/understudy/understudytest"
)

// simple adapts an interop function that needs only a client stub.
func simple(do func(context.Context, testgrpc.TestServiceClient, ...grpc.CallOption)) testCase {
	return func(ctx context.Context, c *understudytest.Cluster) {
		do(ctx, testgrpc.NewTestServiceClient(c.Dial("client")))
	}
}

type testCase func(context.Context, *understudytest.Cluster)

// cases are gRPC's interop test cases, keyed by their official names.
var cases = map[string]testCase{
	"empty_unary":                 simple(interop.DoEmptyUnaryCall),
	"large_unary":                 simple(interop.DoLargeUnaryCall),
	"client_streaming":            simple(interop.DoClientStreaming),
	"server_streaming":            simple(interop.DoServerStreaming),
	"ping_pong":                   simple(interop.DoPingPong),
	"empty_stream":                simple(interop.DoEmptyStream),
	"timeout_on_sleeping_server":  simple(interop.DoTimeoutOnSleepingServer),
	"cancel_after_begin":          simple(interop.DoCancelAfterBegin),
	"cancel_after_first_response": simple(interop.DoCancelAfterFirstResponse),
	"custom_metadata":             simple(interop.DoCustomMetadata),
	"status_code_and_message":     simple(interop.DoStatusCodeAndMessage),
	"special_status_message":      simple(interop.DoSpecialStatusMessage),
	"unimplemented_method": func(ctx context.Context, c *understudytest.Cluster) {
		interop.DoUnimplementedMethod(ctx, c.Dial("client"))
	},
	"unimplemented_service": func(ctx context.Context, c *understudytest.Cluster) {
		interop.DoUnimplementedService(ctx, testgrpc.NewUnimplementedServiceClient(c.Dial("client")))
	},
	"pick_first_unary": func(ctx context.Context, c *understudytest.Cluster) {
		interop.DoPickFirstUnary(ctx, testgrpc.NewTestServiceClient(c.Dial("client")))
	},
	"rpc_soak": func(ctx context.Context, c *understudytest.Cluster) {
		conn := c.Dial("client")
		soak(ctx, func() (*grpc.ClientConn, func()) { return conn, func() {} })
	},
	"channel_soak": func(ctx context.Context, c *understudytest.Cluster) {
		soak(ctx, func() (*grpc.ClientConn, func()) {
			conn := c.Dial("client")
			return conn, func() { _ = conn.Close() }
		})
	},
}

// soak makes sequential calls, each within the soak test's default latency limit.
func soak(ctx context.Context, channel func() (*grpc.ClientConn, func())) {
	interop.DoSoakTest(ctx, interop.SoakTestConfig{
		RequestSize: 271828, ResponseSize: 314159, PerIterationMaxAcceptableLatency: time.Second,
		OverallTimeout: 10 * time.Second, NumWorkers: 1, Iterations: 10, ChannelForTest: channel,
	})
}

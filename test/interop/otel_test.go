package interop

import (
	"testing"
	"testing/synctest"

	"go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"google.golang.org/grpc"
	"google.golang.org/grpc/interop"
	testgrpc "google.golang.org/grpc/interop/grpc_testing"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// TestSpansOfStreams: OpenTelemetry's stats handlers see a streaming call as an RPC to each primary
// that has carried it, all in the caller's trace, and the server's spans below the client's.
func TestSpansOfStreams(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		spans := tracetest.NewSpanRecorder()
		provider := trace.NewTracerProvider(trace.WithSpanProcessor(spans))
		opts := []otelgrpc.Option{otelgrpc.WithTracerProvider(provider),
			otelgrpc.WithPropagators(propagation.TraceContext{})}
		c := understudytest.New(t, 3, register,
			understudytest.ServerOptions(grpc.StatsHandler(otelgrpc.NewServerHandler(opts...))))
		conn := c.Dial("client", grpc.WithStatsHandler(otelgrpc.NewClientHandler(opts...)))
		client := testgrpc.NewTestServiceClient(conn)
		interop.DoEmptyUnaryCall(t.Context(), client)

		ctx, caller := provider.Tracer("").Start(t.Context(), "caller")
		sent := c.Network().Writes()[toClient]
		c.KillWhen(0, toClient, sent+4, false)
		interop.DoPingPong(ctx, client)
		c.Reap(0)
		caller.End()
		synctest.Wait()

		children := map[string][]trace.ReadOnlySpan{} // by their parents
		for _, s := range spans.Ended() {
			if s.SpanContext().TraceID() == caller.SpanContext().TraceID() {
				parent := s.Parent().SpanID().String()
				children[parent] = append(children[parent], s)
			}
		}
		served := 0
		for _, attempt := range children[caller.SpanContext().SpanID().String()] {
			for _, s := range children[attempt.SpanContext().SpanID().String()] {
				if served++; s.Name() != "grpc.testing.TestService/FullDuplexCall" || s.Name() != attempt.Name() {
					t.Errorf("%s has served %s", s.Name(), attempt.Name())
				}
			}
		}
		if served != 2 { // an attempt at one that is dead isn't served
			t.Errorf("%d primaries have served the call", served)
		}
	})
}

// TestSpansOfSharedCalls: OpenTelemetry's stats handlers see a call that shares its session's
// stream as an RPC like any, in the caller's trace on both sides.
func TestSpansOfMultiplexedCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		spans := tracetest.NewSpanRecorder()
		provider := trace.NewTracerProvider(trace.WithSpanProcessor(spans))
		opts := []otelgrpc.Option{otelgrpc.WithTracerProvider(provider),
			otelgrpc.WithPropagators(propagation.TraceContext{})}
		c := understudytest.New(t, 3, register,
			understudytest.ReplicaOptions(replica.WithMultiplexing(otelgrpc.NewServerHandler(opts...))),
			understudytest.ClientOptions(transport.WithMultiplexing(otelgrpc.NewClientHandler(opts...))))
		client := testgrpc.NewTestServiceClient(c.Dial("client"))
		interop.DoEmptyUnaryCall(t.Context(), client) // an RPC
		synctest.Wait()
		if n := len(spans.Ended()); n != 0 {
			t.Fatalf("%d spans of an RPC that gRPC tells of", n)
		}
		ctx, caller := provider.Tracer("").Start(t.Context(), "caller")
		interop.DoEmptyUnaryCall(ctx, client)
		synctest.Wait()
		caller.End()
		ended := spans.Ended()
		if len(ended) != 3 {
			t.Fatalf("%d spans, want the server's, the client's, the caller's", len(ended))
		}
		for i, name := range []string{"grpc.testing.TestService/EmptyCall", "grpc.testing.TestService/EmptyCall"} {
			s, parent := ended[i], ended[i+1].SpanContext()
			if s.Name() != name || s.Parent().SpanID() != parent.SpanID() || s.Parent().TraceID() != parent.TraceID() {
				t.Errorf("span %d is %s, below %v, want %v", i, s.Name(), s.Parent().SpanID(), parent.SpanID())
			}
		}
	})
}

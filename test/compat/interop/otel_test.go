package interop

import (
	"slices"
	"testing"
	"testing/synctest"

	"go.opentelemetry.io/contrib/instrumentation/google.golang.org/grpc/otelgrpc"
	"go.opentelemetry.io/otel/propagation"
	"go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"google.golang.org/grpc"
	"google.golang.org/grpc/interop"
	testgrpc "google.golang.org/grpc/interop/grpc_testing"

	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/understudytest"
)

// OpenTelemetry's stats handlers see a streaming call as one RPC per primary that served it. All
// spans are in the caller's trace, with each server span a child of a client span.
func TestSpansOfStreams(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		spans := tracetest.NewSpanRecorder()
		provider := trace.NewTracerProvider(trace.WithSpanProcessor(spans))
		opts := []otelgrpc.Option{otelgrpc.WithTracerProvider(provider),
			otelgrpc.WithPropagators(propagation.TraceContext{})}
		c := understudytest.New(t, 3, register, understudytest.ReplicaOptions(orderedStreams),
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

		children := map[string][]trace.ReadOnlySpan{} // by parent span ID
		for _, s := range spans.Ended() {
			if s.SpanContext().TraceID() == caller.SpanContext().TraceID() {
				parent := s.Parent().SpanID().String()
				children[parent] = append(children[parent], s)
			}
		}
		served := 0
		for _, attempt := range children[caller.SpanContext().SpanID().String()] {
			for _, s := range children[attempt.SpanContext().SpanID().String()] {
				served++
				if s.Name() != "grpc.testing.TestService/FullDuplexCall" || s.Name() != attempt.Name() {
					t.Errorf("server span %s, client span %s; want FullDuplexCall for both", s.Name(), attempt.Name())
				}
			}
		}
		if served != 2 { // attempts on the dead primary have no server span
			t.Errorf("got %d server spans, want 2", served)
		}
	})
}

// OpenTelemetry's stats handlers see a multiplexed call as an ordinary RPC in the caller's trace,
// on both sides.
func TestSpansOfMultiplexedCalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		spans := tracetest.NewSpanRecorder()
		provider := trace.NewTracerProvider(trace.WithSpanProcessor(spans))
		opts := []otelgrpc.Option{otelgrpc.WithTracerProvider(provider),
			otelgrpc.WithPropagators(propagation.TraceContext{})}
		c := understudytest.New(t, 3, register,
			understudytest.ReplicaOptions(orderedStreams), understudytest.Load(fakeload.Busy),
			understudytest.ServerOptions(grpc.StatsHandler(otelgrpc.NewServerHandler(opts...))))
		client := testgrpc.NewTestServiceClient(
			c.Dial("client", grpc.WithStatsHandler(otelgrpc.NewClientHandler(opts...))))
		interop.DoEmptyUnaryCall(t.Context(), client) // the first call is an RPC
		synctest.Wait()
		rpc := spans.Ended()
		spans.Reset()
		ctx, caller := provider.Tracer("").Start(t.Context(), "caller")
		interop.DoEmptyUnaryCall(ctx, client)
		synctest.Wait()
		caller.End()
		ended := spans.Ended()
		if len(ended) != 3 {
			t.Fatalf("got %d spans, want 3 (server, client, caller)", len(ended))
		}
		for i, name := range []string{"grpc.testing.TestService/EmptyCall", "grpc.testing.TestService/EmptyCall"} {
			s := ended[i]
			parent := ended[i+1].SpanContext()
			if s.Name() != name || s.Parent().SpanID() != parent.SpanID() || s.Parent().TraceID() != parent.TraceID() {
				t.Errorf("span %d is %s with parent %v, want parent %v",
					i, s.Name(), s.Parent().SpanID(), parent.SpanID())
			}
			if !slices.Equal(s.Attributes(), rpc[i].Attributes()) {
				t.Errorf("span %d has the attributes %v, but that of an RPC has %v", i, s.Attributes(),
					rpc[i].Attributes())
			}
		}

		// The call of a client without tracing starts a trace, and is not part of its session's.
		untraced := testgrpc.NewTestServiceClient(c.Dial("untraced"))
		interop.DoEmptyUnaryCall(t.Context(), untraced)
		interop.DoEmptyUnaryCall(t.Context(), untraced)
		synctest.Wait()
		if ended := spans.Ended(); len(ended) != 5 || ended[4].Parent().IsValid() {
			t.Errorf("got %d spans, the last with parent %v; want 5 and none", len(ended), ended[len(ended)-1].Parent())
		}
		if n := c.Replica(0).Status().Multiplexed; n != 2 {
			t.Errorf("%d calls were multiplexed, want 2", n)
		}
	})
}

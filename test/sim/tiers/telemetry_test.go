package tiers

import (
	"fmt"
	"io"
	"strings"
	"testing"

	"go.opentelemetry.io/otel/metric/noop"
	"go.opentelemetry.io/otel/propagation"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	exptelemetry "google.golang.org/grpc/experimental/opentelemetry"
	"google.golang.org/grpc/grpclog"
	"google.golang.org/grpc/stats/opentelemetry"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/interceptor"
	"github.com/understudy-rpc/understudy/internal/testutil/fakeload"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
	"github.com/understudy-rpc/understudy/understudytest"
)

// grpcErrors has the errors that gRPC has logged.
var grpcErrors buffer

func init() { grpclog.SetLoggerV2(grpclog.NewLoggerV2(io.Discard, io.Discard, &grpcErrors)) }

var plugin = opentelemetry.Options{
	MetricsOptions: opentelemetry.MetricsOptions{MeterProvider: noop.NewMeterProvider()},
	TraceOptions: exptelemetry.TraceOptions{
		TracerProvider: sdktrace.NewTracerProvider(), TextMapPropagator: propagation.TraceContext{}},
}

// gRPC's plugin logs an error, or panics, if a context lacks the values of gRPC or of the plugin's
// own interceptors.
func TestOpenTelemetryPluginAcceptsEveryContext(t *testing.T) {
	for mode, load := range map[string]fakeload.Func{"quiet": fakeload.Quiet, "busy": fakeload.Busy} {
		bubble(t, mode, func(t *testing.T) {
			before := grpcErrors.String()
			p := newPair(t, 3, dialWith(opentelemetry.DialOption(plugin)), understudytest.Load(load),
				understudytest.ServerOptions(opentelemetry.ServerOption(plugin)))

			// As with client.Dial, the plugin's interceptors precede the library's.
			opts := []grpc.DialOption{opentelemetry.DialOption(plugin),
				grpc.WithContextDialer(p.front.Network().Dialer("client")),
				grpc.WithTransportCredentials(insecure.NewCredentials())}
			library, err := grpc.NewClient("replicated:///front", append(opts, interceptor.DialOptions(
				transport.WithStore(p.front.Store().Client("front")), transport.WithClock(elapsed()))...)...)
			if err != nil {
				t.Fatal(err)
			}
			defer library.Close()

			conns := []*grpc.ClientConn{library, p.front.Dial("inner", opentelemetry.DialOption(plugin)),
				p.front.DialStock("stock", []int{1}), p.front.DialStock("stock", []int{2})}
			for round := range 2 {
				for i, conn := range conns {
					callEveryMethod(t, p, conn, fmt.Sprint(round, "-", i))
				}
				if round == 0 {
					understudytest.KillPrimaries(p.front, p.back) // a stock client is then at the primary
				}
			}

			if logged := strings.TrimPrefix(grpcErrors.String(), before); logged != "" {
				t.Errorf("gRPC has logged: %.1000s", logged)
			}
		})
	}
}

func TestOpenTelemetryPluginAcceptsACallToAnOrdinaryServer(t *testing.T) {
	bubble(t, "", func(t *testing.T) {
		back := release("back", dialWith()).Start(t, 3, understudytest.Name("back"),
			understudytest.ReplicaOptions(replica.WithStockClients(), replica.WithPrincipal(replica.Anonymous)))
		front := release("back", func(p *understudytest.Process, _ string) *grpc.ClientConn {
			opts := []grpc.DialOption{opentelemetry.DialOption(plugin)}
			return back.DialStock(p.Host, []int{0}, append(opts, interceptor.ExternalDialOptions()...)...)
		}).Start(t, 3, understudytest.Name("front"), understudytest.Beside(back))

		mustCall(t, front.Dial("client"), "AddThere", "a")
	})
}

func callEveryMethod(t *testing.T, p pair, conn *grpc.ClientConn, key string) {
	const calls = 3 // only a method's later calls are multiplexed
	for _, method := range []string{"Get", "Add", "Post", "AddThere", "GetThere", "PostThere", "ReadThere"} {
		for range calls {
			mustCall(t, conn, method, key)
		}
	}
	awaitCount(t, p.back, key, 2*calls)

	stream, err := conn.NewStream(t.Context(), &grpc.StreamDesc{ClientStreams: true}, prefix+"Upload")
	if err != nil {
		t.Fatal(err)
	}
	_ = stream.SendMsg(wrapperspb.String(key)) // RecvMsg returns the status
	if err := stream.RecvMsg(new(count)); err != nil {
		t.Errorf("Upload: %v", err)
	}
}

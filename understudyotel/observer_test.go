package understudyotel_test

import (
	"context"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"go.opentelemetry.io/otel/attribute"
	noopmetric "go.opentelemetry.io/otel/metric/noop"
	"go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	"go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	nooptrace "go.opentelemetry.io/otel/trace/noop"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/testutil/hang"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudyotel"
	"github.com/understudy-rpc/understudy/understudytest"
	"github.com/understudy-rpc/understudy/understudytest/simnet"
)

func TestMain(m *testing.M) { os.Exit(hang.Run(m)) }

// echo is a stateless service.
type echo struct{}

func (echo) Snapshot() (func(io.Writer) error, error) {
	return func(io.Writer) error { return nil }, nil
}
func (echo) Restore(io.Reader) error { return nil }

var echoDesc = testservice.Describe("test.Echo", testservice.Unary("Say",
	func(_ echo, _ context.Context, in *wrapperspb.StringValue) (*wrapperspb.StringValue, error) {
		if in.GetValue() == "slow" {
			time.Sleep(20 * time.Millisecond)
		}
		return in, nil
	}))

func register(s grpc.ServiceRegistrar) replica.Snapshotter {
	s.RegisterService(&echoDesc, echo{})
	return echo{}
}

// A failover produces one trace with contiguous phase spans, and updates replica and client
// metrics.
func TestFailover(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		spans := tracetest.NewSpanRecorder()
		collect := metric.NewManualReader()
		observer, err := understudyotel.New(metric.NewMeterProvider(metric.WithReader(collect)),
			trace.NewTracerProvider(trace.WithSpanProcessor(spans)))
		if err != nil {
			t.Fatal(err)
		}
		c := understudytest.New(t, 3, register,
			understudytest.ReplicaOptions(replica.WithFailoverHook(observer.Failover)))
		conn := c.Dial("client")
		for i := range 3 {
			if err := observer.Replica(c.Replica(i)); err != nil {
				t.Fatal(err)
			}
		}
		if err := observer.Client("test", c.Monitor("client")); err != nil {
			t.Fatal(err)
		}
		call := func() {
			t.Helper()
			in := wrapperspb.String("so")
			out := new(wrapperspb.StringValue)
			if err := conn.Invoke(t.Context(), "/test.Echo/Say", in, out); err != nil {
				t.Fatal(err)
			}
		}
		call()
		c.AwaitInSync(3)
		c.AwaitExecuted()
		first := c.Primary()
		before := collectValues(t, collect)
		c.Kill(first)
		call()
		synctest.Wait()
		second := c.Primary()
		after := collectValues(t, collect)

		name := func(i int) string { return fmt.Sprintf("understudy.replica.name=replica%d,", i) }
		of := "understudy.group=test,"
		for _, want := range []struct {
			what          string
			before, after float64
		}{
			{"understudy.replica.role " + of + name(first) + "understudy.replica.role=primary", 1, 0},
			{"understudy.replica.role " + of + name(second) + "understudy.replica.role=primary", 0, 1},
			{"understudy.replica.role " + of + name(second) + "understudy.replica.role=backup", 1, 0},
			{"understudy.replica.in_sync " + of + name(second), 3, 2},
			{"understudy.replica.ready " + of + name(second), 1, 1},
			{"understudy.replica.sessions " + of + name(second), 1, 1},
			{"understudy.client.failovers " + of, 0, 1},
			{"understudy.client.sessions " + of, 1, 1},
			{"understudy.client.rejected " + of + "understudy.reply.reason=fenced", 0, 0},
			{"understudy.failover.duration " + "understudy.failover.phase=takeover," + of + name(second), 0, 1},
		} {
			what := sorted(want.what)
			if before[what] != want.before || after[what] != want.after {
				t.Errorf("%s = %v before and %v after the failover, want %v and %v", what, before[what], after[what],
					want.before,
					want.after)
			}
		}
		if n := after[sorted("understudy.replica.turns "+of+name(second))]; n < 2 {
			t.Errorf("new primary executed %v turns, want at least 2", n)
		}

		ended := spans.Ended()
		if len(ended) != 3 {
			t.Fatalf("got %d spans, want 3", len(ended))
		}
		election := ended[0]
		takeover := ended[1]
		root := ended[2]
		if root.Name() != "failover" || root.Parent().IsValid() || election.Name() != "election" ||
			takeover.Name() != "takeover" || !election.EndTime().Equal(takeover.StartTime()) ||
			!election.StartTime().Equal(root.StartTime()) || !takeover.EndTime().Equal(root.EndTime()) {
			t.Errorf("spans = %v, want contiguous election and takeover spans under a failover root", ended)
		}
		for _, s := range ended[:2] {
			if s.Parent().SpanID() != root.SpanContext().SpanID() || s.EndTime().Before(s.StartTime()) {
				t.Errorf("span %s is not a valid child of the failover span: %v", s.Name(), s)
			}
		}
		if err := observer.Close(); err != nil {
			t.Error(err)
		}
		if left := collectValues(t, collect); left[sorted("understudy.client.sessions "+of)] != 0 {
			t.Errorf("metrics still reported after Close: %v", left)
		}
	})
}

func TestHandlerEvictionAndStoreMetrics(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		collect := metric.NewManualReader()
		observer, err := understudyotel.New(metric.NewMeterProvider(metric.WithReader(collect)),
			nooptrace.NewTracerProvider())
		if err != nil {
			t.Fatal(err)
		}
		c := understudytest.New(t, 3, register)
		primary := c.Primary()
		if err := observer.Replica(c.Replica(primary)); err != nil {
			t.Fatal(err)
		}
		slow := wrapperspb.String("slow")
		if err := c.Dial("client").Invoke(t.Context(), "/test.Echo/Say", slow, slow); err != nil {
			t.Fatal(err)
		}
		time.Sleep(time.Second)
		c.Kill((primary + 1) % 3)
		time.Sleep(3 * time.Second)
		c.Store().Restore(nil)
		time.Sleep(10 * time.Second)
		got := collectValues(t, collect)
		for name, want := range map[string]float64{
			"handler.steps understudy.method=/test.Echo/Say,": 1,
			"handler.time understudy.method=/test.Echo/Say,":  0.02,
			"evictions ":      1,
			"store.degraded ": 1,
		} {
			key := sorted(fmt.Sprintf("understudy.replica.%sunderstudy.group=test,understudy.replica.name=replica%d",
				name, primary))
			if got[key] != want {
				t.Errorf("%s = %v, want %v", key, got[key], want)
			}
		}
	})
}

func TestSlowPrimaryMetricFollowsTheVerdict(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		collect := metric.NewManualReader()
		observer, err := understudyotel.New(metric.NewMeterProvider(metric.WithReader(collect)),
			nooptrace.NewTracerProvider())
		if err != nil {
			t.Fatal(err)
		}
		c := understudytest.New(t, 3, register)
		if err := observer.Replica(c.Replica(0)); err != nil {
			t.Fatal(err)
		}
		conn := c.Dial("client")

		for _, step := range []struct {
			delay time.Duration // of the primary's messages
			want  float64
		}{{30 * time.Millisecond, 1}, {0, 0}} {
			for _, backup := range []string{"replica1", "replica2"} {
				c.Network().Slow(simnet.Link{From: "replica0", To: backup}, step.delay)
			}

			for range 30 {
				hello := wrapperspb.String("hello")
				if err := conn.Invoke(t.Context(), "/test.Echo/Say", hello, hello); err != nil {
					t.Fatal(err)
				}
				time.Sleep(time.Second)
			}

			const key = "understudy.replica.primary.slow understudy.group=test,understudy.replica.name=replica0"
			if got, ok := collectValues(t, collect)[key]; !ok || got != step.want {
				t.Errorf("with a delay of %v, %s = %v (present: %v), want %v", step.delay, key, got, ok, step.want)
			}
		}
	})
}

// collectValues returns metric values keyed by name and attributes. Histograms yield their count.
func collectValues(t *testing.T, from metric.Reader) map[string]float64 {
	t.Helper()
	var all metricdata.ResourceMetrics
	if err := from.Collect(t.Context(), &all); err != nil {
		t.Fatal(err)
	}
	got := map[string]float64{}
	for _, scope := range all.ScopeMetrics {
		for _, m := range scope.Metrics {
			points := func(ps []metricdata.DataPoint[int64]) {
				for _, p := range ps {
					got[key(m.Name, p.Attributes)] = float64(p.Value)
				}
			}
			switch data := m.Data.(type) {
			case metricdata.Sum[int64]:
				points(data.DataPoints)
			case metricdata.Gauge[int64]:
				points(data.DataPoints)
			case metricdata.Sum[float64]:
				for _, p := range data.DataPoints {
					got[key(m.Name, p.Attributes)] = p.Value
				}
			case metricdata.Gauge[float64]:
				for _, p := range data.DataPoints {
					got[key(m.Name, p.Attributes)] = p.Value
				}
			case metricdata.Histogram[float64]:
				for _, p := range data.DataPoints {
					got[key(m.Name, p.Attributes)] = float64(p.Count)
				}
			default:
				t.Errorf("metric %s has unexpected type %T", m.Name, data)
			}
		}
	}
	return got
}

func TestNewRejectsNilProvider(t *testing.T) {
	t.Parallel()
	if _, err := understudyotel.New(nil, nooptrace.NewTracerProvider()); err == nil {
		t.Error("New accepted a nil MeterProvider")
	}
	if _, err := understudyotel.New(noopmetric.NewMeterProvider(), nil); err == nil {
		t.Error("New accepted a nil TracerProvider")
	}
}

// key formats a metric name and its sorted attributes as a map key.
func key(name string, as attribute.Set) string {
	b := name + " "
	for _, a := range as.ToSlice() {
		b += string(a.Key) + "=" + a.Value.String() + ","
	}
	return strings.TrimSuffix(b, ",")
}

// sorted normalizes a key by sorting its attributes.
func sorted(what string) string {
	name, of, _ := strings.Cut(what, " ")
	as := strings.Split(strings.TrimSuffix(of, ","), ",")
	slices.Sort(as)
	return name + " " + strings.Join(as, ",")
}

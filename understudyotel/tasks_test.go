package understudyotel_test

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"go.opentelemetry.io/otel/sdk/metric"
	nooptrace "go.opentelemetry.io/otel/trace/noop"
	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/internal/testutil/testservice"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudyotel"
	"github.com/understudy-rpc/understudy/understudytest"
)

func TestEachTaskHasItsOwnMetrics(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		type text = wrapperspb.StringValue
		hung := understudy.NewTask[*text, *text]("hung", time.Hour)
		failing := understudy.NewTask[*text, *text]("failing", time.Hour)
		hang := func(ctx context.Context, _ string, _ *text) (*text, error) {
			<-ctx.Done()
			return nil, ctx.Err()
		}
		fail := func(context.Context, string, *text) (*text, error) { return nil, errors.New("503") }
		desc := testservice.Describe("test.Tasks", testservice.Unary("Start",
			func(_ echo, ctx context.Context, in *text) (*text, error) {
				for _, key := range []understudy.Path{"a", "b", "c"} {
					hung.Start(ctx, key, in)
				}
				failing.Start(ctx, "a", in)
				return in, nil
			}))
		c := understudytest.Release{
			Register: func(s grpc.ServiceRegistrar) { s.RegisterService(&desc, echo{}) },
			Tables:   []understudy.Declaration{hung.Handle(hang, nil), failing.Handle(fail, nil)},
			Options:  []replica.Option{replica.WithConcurrencyLimit("hung", 1)},
		}.Start(t, 1)

		collect := metric.NewManualReader()
		observer, err := understudyotel.New(metric.NewMeterProvider(metric.WithReader(collect)),
			nooptrace.NewTracerProvider())
		if err == nil {
			err = observer.Replica(c.Replica(0))
		}
		if err == nil {
			err = c.Dial("client").Invoke(t.Context(), "/test.Tasks/Start", new(text), new(text))
		}
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(500 * time.Millisecond)

		got := collectValues(t, collect)
		const labels = " understudy.group=test,understudy.replica.name=replica0,understudy.task="
		for name, want := range map[string]float64{
			"running" + labels + "hung": 1, "waiting" + labels + "hung": 2, "retrying" + labels + "hung": 0,
			"lag" + labels + "hung": 0.5, "dead" + labels + "hung": 0,
			"retrying" + labels + "failing": 1, "lag" + labels + "failing": 0,
		} {
			if value, ok := got["understudy.replica.tasks."+name]; !ok || value < want || value > want+0.1 {
				t.Errorf("%s is %v (reported: %t), want %v", name, value, ok, want)
			}
		}
	})
}

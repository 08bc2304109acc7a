package understudyotel_test

import (
	"context"
	"fmt"

	"go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	"go.opentelemetry.io/otel/trace/noop"

	"github.com/understudy-rpc/understudy/election/memory"
	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudyotel"
)

// This example collects a replica's metrics. To use etcd, omit replica.WithStore.
func Example() {
	ctx := context.Background()
	reader := metric.NewManualReader()
	observer, err := understudyotel.New(metric.NewMeterProvider(metric.WithReader(reader)), noop.NewTracerProvider())
	if err != nil {
		fmt.Println(err)
		return
	}
	r, err := replica.New(ctx, "etcd:///greeter", replica.Stateless(), replica.WithName("a"),
		replica.WithStore(memory.NewStore()), replica.WithFailoverHook(observer.Failover))
	if err != nil {
		fmt.Println(err)
		return
	}
	defer func() { _ = r.Stop(ctx) }() // the example has ended
	if err := observer.Replica(r); err != nil {
		fmt.Println(err)
		return
	}

	var all metricdata.ResourceMetrics
	if err := reader.Collect(ctx, &all); err != nil {
		fmt.Println(err)
		return
	}
	for _, m := range all.ScopeMetrics[0].Metrics {
		if ready, ok := m.Data.(metricdata.Sum[int64]); ok && m.Name == "understudy.replica.ready" {
			fmt.Println(m.Name, ready.DataPoints[0].Value)
		}
	}
	// Output: understudy.replica.ready 0
}

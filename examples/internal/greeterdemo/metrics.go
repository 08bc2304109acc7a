package greeterdemo

import (
	"net"
	"net/http"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	exporter "go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/trace/noop"

	"github.com/understudy-rpc/understudy/understudyotel"
)

// serveMetrics returns an observer whose metrics are served to Prometheus on addr. If addr is
// empty, it starts no server. To export a trace for each takeover, replace the no-op tracer
// provider.
func serveMetrics(addr string) (o *understudyotel.Observer, stop func(), err error) {
	registry := prometheus.NewRegistry()
	reader, err := exporter.New(exporter.WithRegisterer(registry), exporter.WithoutScopeInfo())
	if err != nil {
		return nil, nil, err
	}
	o, err = understudyotel.New(metric.NewMeterProvider(metric.WithReader(reader)), noop.NewTracerProvider())
	if err != nil || addr == "" {
		return o, func() {}, err
	}
	lis, err := net.Listen("tcp", addr)
	if err != nil {
		return nil, nil, err
	}
	paths := http.NewServeMux()
	paths.Handle("GET /metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	s := &http.Server{Handler: paths, ReadHeaderTimeout: 5 * time.Second}
	go func() { _ = s.Serve(lis) }()
	return o, func() { _ = s.Close() }, nil
}

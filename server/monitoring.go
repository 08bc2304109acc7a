package server

import (
	"encoding/json"
	"net"
	"net/http"
	"os"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"go.opentelemetry.io/otel"
	exporter "go.opentelemetry.io/otel/exporters/prometheus"
	"go.opentelemetry.io/otel/sdk/metric"
	"google.golang.org/grpc/health"
	healthpb "google.golang.org/grpc/health/grpc_health_v1"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/understudyotel"
)

// monitor collects what the monitoring port serves.
type monitor struct {
	health   *health.Server
	observer *understudyotel.Observer
	registry *prometheus.Registry
}

func newMonitor() (*monitor, error) {
	m := &monitor{health: health.NewServer(), registry: prometheus.NewRegistry()}
	reader, err := exporter.New(exporter.WithRegisterer(m.registry), exporter.WithoutScopeInfo(),
		exporter.WithoutTargetInfo())
	if err == nil {
		m.observer, err = understudyotel.New(metric.NewMeterProvider(metric.WithReader(reader)),
			otel.GetTracerProvider())
	}
	return m, err
}

// maxScrapes limits the concurrent requests for metrics, whose port has no authentication.
const maxScrapes = 8

// serveHTTP serves the monitoring port until the result is closed.
func serveHTTP(lis net.Listener, handler http.Handler) *http.Server {
	web := &http.Server{Handler: handler, ReadTimeout: 10 * time.Second, WriteTimeout: time.Minute}
	go func() { _ = web.Serve(lis) }() // if it fails, so do the probes
	return web
}

// newMetricsMux serves the metrics of a registry and of the process.
func newMetricsMux(registry *prometheus.Registry) *http.ServeMux {
	mux := http.NewServeMux()
	mux.Handle("GET /metrics", promhttp.HandlerFor(prometheus.Gatherers{registry, prometheus.DefaultGatherer},
		promhttp.HandlerOpts{MaxRequestsInFlight: maxScrapes}))
	return mux
}

// handler serves the metrics of r and of the process, and the readiness of r.
func (m *monitor) handler(r *replica.Replica) http.Handler {
	mux := newMetricsMux(m.registry)
	mux.HandleFunc("GET /readyz", func(w http.ResponseWriter, req *http.Request) {
		w.Header().Set("Content-Type", "application/json")
		resp, _ := m.health.Check(req.Context(), new(healthpb.HealthCheckRequest))
		if resp.GetStatus() != healthpb.HealthCheckResponse_SERVING {
			w.WriteHeader(http.StatusServiceUnavailable)
		}
		// understudyctl dev reads the body.
		_ = json.NewEncoder(w).Encode(map[string]any{"role": r.Status().Role, "pid": os.Getpid()})
	})
	return mux
}

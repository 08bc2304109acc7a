package differential

import (
	"context"
	"fmt"

	sdkmetric "go.opentelemetry.io/otel/sdk/metric"
	"go.opentelemetry.io/otel/sdk/metric/metricdata"
	"google.golang.org/grpc"
	"google.golang.org/grpc/authz"
	"google.golang.org/grpc/stats/opentelemetry"
)

// gRPC's own middleware reads context values that only gRPC's server can set: package authz needs
// the connection, and the OpenTelemetry plugin needs the server.

const (
	// authzInterceptor stands for package authz in Script.ServerInterceptors.
	authzInterceptor = "authz"
	// authzRejection is the status message of a call that it rejects.
	authzRejection = "unauthorized RPC request rejected"
)

// drawPlugins adds gRPC's own middleware.
func (g *generator) drawPlugins() {
	g.maybe(15, func(s *Script) { s.Telemetry = true })
	g.maybe(15, func(s *Script) { s.ServerInterceptors = append(s.ServerInterceptors, authzInterceptor) })
	if g.script.has(authzInterceptor) {
		g.maybe(20, func(s *Script) { s.Calls[0].BadToken = true })
	}
}

// newAuthz returns interceptors that reject the calls with a bad token.
func newAuthz() serverInterceptor {
	const policy = `{"name": "script", "allow_rules": [{"name": "token", "request": {
		"paths": ["/` + serviceName + `/*"], "headers": [{"key": "` + passwordHeader + `", "values": ["good"]}]}}]}`
	a, err := authz.NewStatic(policy)
	if err != nil {
		panic(err) // the policy is a constant
	}
	return serverInterceptor{a.UnaryInterceptor, a.StreamInterceptor}
}

// telemetry collects the metrics of the OpenTelemetry plugin in one run.
type telemetry struct{ reader *sdkmetric.ManualReader }

func newTelemetry() telemetry { return telemetry{sdkmetric.NewManualReader()} }

// serverOption returns the plugin, if s has it.
func (t telemetry) serverOption(s Script) grpc.ServerOption {
	provider := sdkmetric.NewMeterProvider(sdkmetric.WithReader(t.reader))
	if !s.Telemetry {
		return grpc.EmptyServerOption{}
	}
	return opentelemetry.ServerOption(opentelemetry.Options{
		MetricsOptions: opentelemetry.MetricsOptions{MeterProvider: provider}})
}

// problems reports the calls whose method the plugin has not recognized. On a plain server it
// recognizes every registered method.
func (t telemetry) problems(ctx context.Context) (problems []string) {
	var all metricdata.ResourceMetrics
	if err := t.reader.Collect(ctx, &all); err != nil {
		return []string{err.Error()}
	}

	for _, scope := range all.ScopeMetrics {
		for _, m := range scope.Metrics {
			started, _ := m.Data.(metricdata.Sum[int64]) // the other metrics are histograms
			for _, point := range started.DataPoints {
				if method, _ := point.Attributes.Value("grpc.method"); method.AsString() == "other" {
					problems = append(problems, fmt.Sprintf("%s has %d calls without a method", m.Name, point.Value))
				}
			}
		}
	}
	return problems
}

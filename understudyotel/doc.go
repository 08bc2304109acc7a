// Package understudyotel exports metrics and failover traces to OpenTelemetry. It is a separate
// module, so the library itself does not depend on OpenTelemetry.
//
//	observer, err := understudyotel.New(meters, tracers)
//	r, err := replica.New(ctx, target, kind, replica.WithFailoverHook(observer.Failover))
//	err = observer.Replica(r)
//
//	err = observer.Client("greeter", monitor) // the monitor passed to transport.WithMonitor
//
// Values are read at collection time, so they add no cost to a call. docs/reference/metrics.md
// lists the metrics, and docs/monitoring has alerts and a dashboard.
package understudyotel

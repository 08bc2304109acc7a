// Package understudyotel reports replicas and clients to OpenTelemetry. It is a module of its own,
// so that who doesn't want it doesn't link it.
//
//	observer, err := understudyotel.New(meters, tracers)
//	r, err := replica.Join(ctx, target, kind, replica.OnFailover(observer.Failover))
//	err = observer.Replica(r)
//
//	err = observer.Client("greeter", monitor) // which transport.WithMonitor has given to a ClientConn
//
// What replicas and clients count is read when somebody collects it: a call costs nothing more.
// docs/production.md has a table of the metrics, alerts, and a dashboard.
package understudyotel

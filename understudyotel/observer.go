package understudyotel

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/trace"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

const (
	scope            = "github.com/understudy-rpc/understudy/understudyotel"
	failoverDuration = "understudy.failover.duration"
)

// The attributes of metrics and spans.
const (
	// Group is the replicated group's name, which every metric has.
	Group = attribute.Key("understudy.group")
	// Name is the replica's.
	Name = attribute.Key("understudy.replica.name")
	// Role is one of package replica's.
	Role = attribute.Key("understudy.replica.role")
	// Use is what memory is taken for, as replica.MemoryStatus has it.
	Use = attribute.Key("understudy.memory.use")
	// Phase is a failover's: election or takeover.
	Phase = attribute.Key("understudy.failover.phase")
	// Reason is why a client hasn't accepted a reply: fenced or late.
	Reason = attribute.Key("understudy.reply.reason")
)

// An Observer reports replicas and clients of one process. Its methods may be called concurrently.
type Observer struct {
	tracer    trace.Tracer
	meter     metric.Meter
	failovers metric.Float64Histogram
	replicas  readings[replica.Status]
	clients   readings[transport.Stats]

	mu    sync.Mutex // guards what follows
	stops []metric.Registration
}

// New makes an Observer. Neither provider may be nil: go.opentelemetry.io/otel has the process's
// own, and its noop packages have some that discard.
func New(meters metric.MeterProvider, tracers trace.TracerProvider) (*Observer, error) {
	if meters == nil || tracers == nil {
		return nil, errors.New("understudyotel: a provider is nil: OpenTelemetry's noop packages have one")
	}
	o := &Observer{tracer: tracers.Tracer(scope), meter: meters.Meter(scope)}
	var err, failed error
	o.failovers, err = o.meter.Float64Histogram(failoverDuration, metric.WithUnit("s"),
		metric.WithDescription("How long the phases of this replica's takeovers took."),
		metric.WithExplicitBucketBoundaries(.001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10))
	failed = errors.Join(failed, err)
	o.replicas, err = instruments(o.meter, ofReplica)
	failed = errors.Join(failed, err)
	o.clients, err = instruments(o.meter, ofClient)
	if failed = errors.Join(failed, err); failed != nil {
		return nil, fmt.Errorf("understudyotel: %w", failed)
	}
	return o, nil
}

// Replica reports what a replica says of itself, until Close.
func (o *Observer) Replica(r *replica.Replica) error {
	return o.register(o.replicas.all, func(_ context.Context, to metric.Observer) error {
		s := r.Status()
		o.replicas.observe(to, s, Group.String(s.Group), Name.String(s.Name))
		return nil
	})
}

// Client reports what a ClientConn to a group counts, until Close. A process with several to one
// group needs an Observer for each, whose meters have a resource or a scope that tells them apart.
func (o *Observer) Client(group string, m *transport.Monitor) error {
	return o.register(o.clients.all, func(_ context.Context, to metric.Observer) error {
		o.clients.observe(to, m.Stats(), Group.String(group))
		return nil
	})
}

func (o *Observer) register(of []metric.Observable, f metric.Callback) error {
	stop, err := o.meter.RegisterCallback(f, of...)
	if err != nil {
		return fmt.Errorf("understudyotel: %w", err)
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	o.stops = append(o.stops, stop)
	return nil
}

// Close ends the reports. It doesn't shut the providers down.
func (o *Observer) Close() error {
	o.mu.Lock()
	defer o.mu.Unlock()
	var failed error
	for _, s := range o.stops {
		failed = errors.Join(failed, s.Unregister())
	}
	o.stops = nil
	return failed
}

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
	replicas  metricSet[replica.Status]
	clients   metricSet[transport.Stats]

	mu            sync.Mutex // guards what follows
	registrations []metric.Registration
}

// New makes an Observer. Neither provider may be nil: go.opentelemetry.io/otel has the process's
// own, and its noop packages have some that discard.
func New(meters metric.MeterProvider, tracers trace.TracerProvider) (*Observer, error) {
	if meters == nil || tracers == nil {
		return nil, errors.New("understudyotel: a provider is nil: OpenTelemetry's noop packages have one")
	}
	o := &Observer{tracer: tracers.Tracer(scope), meter: meters.Meter(scope)}
	var err, errs error
	o.failovers, err = o.meter.Float64Histogram(failoverDuration, metric.WithUnit("s"),
		metric.WithDescription("How long the phases of this replica's takeovers took."),
		metric.WithExplicitBucketBoundaries(.001, .0025, .005, .01, .025, .05, .1, .25, .5, 1, 2.5, 5, 10))
	errs = errors.Join(errs, err)
	o.replicas, err = newMetricSet(o.meter, replicaMetrics)
	errs = errors.Join(errs, err)
	o.clients, err = newMetricSet(o.meter, clientMetrics)
	if errs = errors.Join(errs, err); errs != nil {
		return nil, fmt.Errorf("understudyotel: %w", errs)
	}
	return o, nil
}

// Replica reports what a replica says of itself, until Close.
func (o *Observer) Replica(r *replica.Replica) error {
	return o.register(o.replicas.instruments, func(_ context.Context, to metric.Observer) error {
		s := r.Status()
		o.replicas.observe(to, s, Group.String(s.Group), Name.String(s.Name))
		return nil
	})
}

// Client reports what a ClientConn to a group counts, until Close. A process with several to one
// group needs an Observer for each, whose meters have a resource or a scope that tells them apart.
func (o *Observer) Client(group string, m *transport.Monitor) error {
	return o.register(o.clients.instruments, func(_ context.Context, to metric.Observer) error {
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
	o.registrations = append(o.registrations, stop)
	return nil
}

// Close ends the reports. It doesn't shut the providers down.
func (o *Observer) Close() error {
	o.mu.Lock()
	defer o.mu.Unlock()
	var errs error
	for _, s := range o.registrations {
		errs = errors.Join(errs, s.Unregister())
	}
	o.registrations = nil
	return errs
}

package understudyotel

import (
	"context"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"
	"go.opentelemetry.io/otel/trace"

	"github.com/understudy-rpc/understudy/replica"
)

// Failover records a takeover; pass it to replica.WithFailoverHook. It emits a new trace with two
// child spans: election, from the failure's detection, and takeover, until calls are served again.
func (o *Observer) Failover(f replica.Failover) {
	attrs := []attribute.KeyValue{groupKey.String(f.Group), nameKey.String(f.To)}
	ctx, root := o.tracer.Start(context.Background(), "failover", trace.WithNewRoot(),
		trace.WithTimestamp(f.SuspectedAt), trace.WithAttributes(append(attrs,
			attribute.String("understudy.failover.from", f.From),
			attribute.Int64("understudy.epoch", int64(f.Epoch)),
			attribute.Int64("understudy.failover.first_order_num", int64(f.FirstOrderNum)))...))
	phase := func(name string, from, to time.Time, extra ...attribute.KeyValue) {
		_, s := o.tracer.Start(ctx, name, trace.WithTimestamp(from), trace.WithAttributes(extra...))
		s.End(trace.WithTimestamp(to))
		o.failovers.Record(ctx, to.Sub(from).Seconds(), metric.WithAttributes(append(attrs, phaseKey.String(name))...))
	}
	phase("election", f.SuspectedAt, f.ElectedAt)
	phase("takeover", f.ElectedAt, f.ServingAt,
		attribute.Int("understudy.failover.peers_answered", f.PeersAnswered),
		attribute.Int("understudy.failover.sessions_awaited", f.SessionsAwaited),
		attribute.Int("understudy.failover.sessions_timed_out", f.SessionsTimedOut))
	root.End(trace.WithTimestamp(f.ServingAt))
}

package understudyotel

import (
	"errors"
	"time"

	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/metric"

	"github.com/understudy-rpc/understudy/replica"
	"github.com/understudy-rpc/understudy/transport"
)

// kind is how a number may change, and so what may be done with it.
type kind int

const (
	counter       kind = iota // since the process began
	upDownCounter             // it goes up and down, and may be added to others'
	gauge                     // it goes up and down, and a sum of it says nothing
	durationGauge             // a time.Duration, which is shown in seconds, and stands
)

// reading is one number of a T, and the instrument that shows it.
type metricDef[T any] struct {
	name string
	kind kind
	unit string // in UCUM's notation
	help string
	read func(T, func(n int64, more ...attribute.KeyValue))
}

func scalar[T any](read func(T) int64) func(T, func(int64, ...attribute.KeyValue)) {
	return func(v T, emit func(int64, ...attribute.KeyValue)) { emit(read(v)) }
}

var roles = []replica.Role{replica.RoleJoining, replica.RoleBackup, replica.RoleTakingOver, replica.RolePrimary, replica.RoleStopped}

var replicaMetrics = []metricDef[replica.Status]{
	{"understudy.replica.status", upDownCounter, "", "1 for the role that the replica has, and 0 for the others.",
		func(s replica.Status, emit func(int64, ...attribute.KeyValue)) {
			for _, r := range roles {
				emit(boolToInt(s.Role == r), Role.String(string(r)))
			}
		}},
	{"understudy.replica.ready", upDownCounter, "", "1 while the replica is ready: another one may be restarted.",
		scalar(func(s replica.Status) int64 { return boolToInt(s.NotReadyReason == "") })},
	{"understudy.replica.epoch", gauge, "", "The epoch that the replica has acknowledged: it grows with each primary.",
		scalar(func(s replica.Status) int64 { return int64(s.Epoch) })},
	{"understudy.replica.in_sync", gauge, "{replica}", "How many replicas are in-sync, as this one knows.",
		scalar(func(s replica.Status) int64 { return int64(len(s.InSync)) })},
	{"understudy.replica.executed", gauge, "{turn}", "Every turn of the group's order up to this one is in the state.",
		scalar(func(s replica.Status) int64 { return int64(s.Executed) })},
	{"understudy.replica.stable", gauge, "{turn}", "Every in-sync replica holds the group's order up to this turn.",
		scalar(func(s replica.Status) int64 { return int64(s.Stable) })},
	{"understudy.replica.lag", durationGauge, "s", "How far the replica is behind what it holds of the group's order.",
		scalar(func(s replica.Status) int64 { return int64(s.Lag) })},
	{"understudy.replica.sessions", gauge, "{session}", "Clients' connections that the group knows.",
		scalar(func(s replica.Status) int64 { return int64(s.Sessions) })},
	{"understudy.replica.detached", upDownCounter, "{session}", "Sessions that a backup can't hear, at the primary.",
		scalar(func(s replica.Status) int64 { return int64(s.Detached) })},
	{"understudy.replica.suspicion", upDownCounter, "", "1 while the store isn't believed, and calls wait.",
		scalar(func(s replica.Status) int64 { return boolToInt(s.StoreError != "") })},
	{"understudy.replica.join_failure", upDownCounter, "", "1 while the last attempt to join the group has failed.",
		scalar(func(s replica.Status) int64 { return boolToInt(s.JoinFailure != "") })},
	{"understudy.replica.memory.usage", upDownCounter, "By", "What the replica keeps in memory for its group.",
		func(s replica.Status, emit func(int64, ...attribute.KeyValue)) {
			m := s.Memory
			emit(int64(m.Waiting), Use.String("waiting"))
			emit(int64(m.Log), Use.String("log"))
			emit(int64(m.Replies), Use.String("replies"))
			emit(int64(m.Streams), Use.String("streams"))
			emit(int64(m.Queues), Use.String("queues"))
			emit(int64(m.Transfer), Use.String("transfer"))
			emit(int64(m.Timers), Use.String("timers"))
		}},
	{"understudy.replica.memory.limit", upDownCounter, "By", "What it may keep, as the option Memory says.",
		scalar(func(s replica.Status) int64 { return int64(s.Memory.Limit) })},
	{"understudy.replica.turns", counter, "{turn}", "Turns that this process has executed.",
		scalar(func(s replica.Status) int64 { return int64(s.Turns) })},
	{"understudy.replica.duplicates", counter, "{call}", "Calls that came again, and were answered from the log.",
		scalar(func(s replica.Status) int64 { return int64(s.Duplicates) })},
	{"understudy.replica.refused", counter, "{call}", "Calls and sessions' messages that were refused.",
		scalar(func(s replica.Status) int64 { return int64(s.Rejected) })},
	{"understudy.replica.forged", counter, "{message}", "Announcements whose seal isn't the group's.",
		scalar(func(s replica.Status) int64 { return int64(s.AuthFailures) })},
	{"understudy.replica.dropped", counter, "{message}", "Messages of sessions that had no room.",
		scalar(func(s replica.Status) int64 { return int64(s.Dropped) })},
	{"understudy.replica.differing", counter, "{turn}", "Turns that have said something else here than at the primary.",
		scalar(func(s replica.Status) int64 { return int64(s.Mismatches) })},
}

var clientMetrics = []metricDef[transport.Stats]{
	{"understudy.client.epoch", gauge, "", "The epoch that the client has acknowledged.",
		scalar(func(s transport.Stats) int64 { return int64(s.Epoch) })},
	{"understudy.client.sessions", upDownCounter, "{session}", "1 while the client has a session, 0 otherwise.",
		scalar(func(s transport.Stats) int64 { return boolToInt(s.Session != 0) })},
	{"understudy.client.retained", upDownCounter, "By", "What may have to be sent again.",
		scalar(func(s transport.Stats) int64 { return int64(s.Retained) })},
	{"understudy.client.calls", counter, "{call}", "Calls that were begun.",
		scalar(func(s transport.Stats) int64 { return int64(s.Calls) })},
	{"understudy.client.reissued", counter, "{call}", "Further attempts of calls.",
		scalar(func(s transport.Stats) int64 { return int64(s.Retries) })},
	{"understudy.client.rejected", counter, "{reply}", "Replies that weren't accepted: another primary leads, or may.",
		func(s transport.Stats, emit func(int64, ...attribute.KeyValue)) {
			emit(int64(s.Fenced), Reason.String("fenced"))
			emit(int64(s.Expired), Reason.String("late"))
		}},
	{"understudy.client.failovers", counter, "{failover}", "Primaries that took the place of another.",
		scalar(func(s transport.Stats) int64 { return int64(s.Failovers) })},
	{"understudy.client.malformed", counter, "{message}", "Messages that could not be understood.",
		scalar(func(s transport.Stats) int64 { return int64(s.Malformed) })},
	{"understudy.client.one_way.failures", counter, "{call}", "One-way calls that have failed after they had returned.",
		scalar(func(s transport.Stats) int64 { return int64(s.OneWayFailed) })},
	{"understudy.client.lost", counter, "{session}", "Sessions that have ended with DataLoss.",
		scalar(func(s transport.Stats) int64 { return int64(s.Lost) })},
}

func boolToInt(is bool) int64 {
	if is {
		return 1
	}
	return 0
}

// readings are instruments, and what they read.
type metricSet[T any] struct {
	defs        []metricDef[T]
	instruments []metric.Observable // one for each
}

func newMetricSet[T any](m metric.Meter, defs []metricDef[T]) (metricSet[T], error) {
	all := metricSet[T]{defs: defs}
	var errs error
	for _, r := range defs {
		var i metric.Observable
		var err error
		switch r.kind {
		case counter:
			i, err = m.Int64ObservableCounter(r.name, metric.WithUnit(r.unit), metric.WithDescription(r.help))
		case upDownCounter:
			i, err = m.Int64ObservableUpDownCounter(r.name, metric.WithUnit(r.unit), metric.WithDescription(r.help))
		case durationGauge:
			i, err = m.Float64ObservableGauge(r.name, metric.WithUnit(r.unit), metric.WithDescription(r.help))
		default:
			i, err = m.Int64ObservableGauge(r.name, metric.WithUnit(r.unit), metric.WithDescription(r.help))
		}
		all.instruments, errs = append(all.instruments, i), errors.Join(errs, err)
	}
	return all, errs
}

func (set metricSet[T]) observe(to metric.Observer, value T, attrs ...attribute.KeyValue) {
	for i, r := range set.defs {
		r.read(value, func(n int64, more ...attribute.KeyValue) {
			extra := metric.WithAttributes(append(attrs[:len(attrs):len(attrs)], more...)...)
			if r.kind == durationGauge {
				to.ObserveFloat64(set.instruments[i].(metric.Float64Observable), time.Duration(n).Seconds(), extra)
				return
			}
			to.ObserveInt64(set.instruments[i].(metric.Int64Observable), n, extra)
		})
	}
}

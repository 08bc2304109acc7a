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
	counts kind = iota // since the process began
	sums               // it goes up and down, and may be added to others'
	stands             // it goes up and down, and a sum of it says nothing
	lasts              // a time.Duration, which is shown in seconds, and stands
)

// reading is one number of a T, and the instrument that shows it.
type reading[T any] struct {
	name string
	kind kind
	unit string // in UCUM's notation
	what string
	read func(T, func(n int64, more ...attribute.KeyValue))
}

func one[T any](read func(T) int64) func(T, func(int64, ...attribute.KeyValue)) {
	return func(of T, say func(int64, ...attribute.KeyValue)) { say(read(of)) }
}

var roles = []replica.Role{replica.Joining, replica.Following, replica.TakingOver, replica.Leading, replica.Ended}

var ofReplica = []reading[replica.Status]{
	{"understudy.replica.status", sums, "", "1 for the role that the replica has, and 0 for the others.",
		func(s replica.Status, say func(int64, ...attribute.KeyValue)) {
			for _, r := range roles {
				say(truth(s.Role == r), Role.String(string(r)))
			}
		}},
	{"understudy.replica.ready", sums, "", "1 while the replica is ready: another one may be restarted.",
		one(func(s replica.Status) int64 { return truth(s.WaitsFor == "") })},
	{"understudy.replica.epoch", stands, "", "The epoch that the replica has acknowledged: it grows with each primary.",
		one(func(s replica.Status) int64 { return int64(s.Epoch) })},
	{"understudy.replica.in_sync", stands, "{replica}", "How many replicas are in-sync, as this one knows.",
		one(func(s replica.Status) int64 { return int64(len(s.InSync)) })},
	{"understudy.replica.executed", stands, "{turn}", "Every turn of the group's order up to this one is in the state.",
		one(func(s replica.Status) int64 { return int64(s.Executed) })},
	{"understudy.replica.stable", stands, "{turn}", "Every in-sync replica holds the group's order up to this turn.",
		one(func(s replica.Status) int64 { return int64(s.Stable) })},
	{"understudy.replica.lag", lasts, "s", "How far the replica is behind what it holds of the group's order.",
		one(func(s replica.Status) int64 { return int64(s.Lag) })},
	{"understudy.replica.sessions", stands, "{session}", "Clients' connections that the group knows.",
		one(func(s replica.Status) int64 { return int64(s.Sessions) })},
	{"understudy.replica.detached", sums, "{session}", "Sessions that a backup can't hear, at the primary.",
		one(func(s replica.Status) int64 { return int64(s.Detached) })},
	{"understudy.replica.suspicion", sums, "", "1 while the store isn't believed, and calls wait.",
		one(func(s replica.Status) int64 { return truth(s.Suspect != "") })},
	{"understudy.replica.join_failure", sums, "", "1 while the last attempt to join the group has failed.",
		one(func(s replica.Status) int64 { return truth(s.JoinFailure != "") })},
	{"understudy.replica.memory.usage", sums, "By", "What the replica keeps in memory for its group.",
		func(s replica.Status, say func(int64, ...attribute.KeyValue)) {
			m := s.Memory
			say(int64(m.Waiting), Use.String("waiting"))
			say(int64(m.Log), Use.String("log"))
			say(int64(m.Replies), Use.String("replies"))
			say(int64(m.Streams), Use.String("streams"))
			say(int64(m.Queues), Use.String("queues"))
			say(int64(m.Transfer), Use.String("transfer"))
			say(int64(m.Timers), Use.String("timers"))
		}},
	{"understudy.replica.memory.limit", sums, "By", "What it may keep, as the option Memory says.",
		one(func(s replica.Status) int64 { return int64(s.Memory.Bound) })},
	{"understudy.replica.turns", counts, "{turn}", "Turns that this process has executed.",
		one(func(s replica.Status) int64 { return int64(s.Turns) })},
	{"understudy.replica.duplicates", counts, "{call}", "Calls that came again, and were answered from the log.",
		one(func(s replica.Status) int64 { return int64(s.Duplicates) })},
	{"understudy.replica.refused", counts, "{call}", "Calls and sessions' messages that were refused.",
		one(func(s replica.Status) int64 { return int64(s.Refused) })},
	{"understudy.replica.forged", counts, "{message}", "Announcements whose seal isn't the group's.",
		one(func(s replica.Status) int64 { return int64(s.Forged) })},
	{"understudy.replica.dropped", counts, "{message}", "Messages of sessions that had no room.",
		one(func(s replica.Status) int64 { return int64(s.Dropped) })},
	{"understudy.replica.differing", counts, "{turn}", "Turns that have said something else here than at the primary.",
		one(func(s replica.Status) int64 { return int64(s.Differing) })},
}

var ofClient = []reading[transport.Stats]{
	{"understudy.client.epoch", stands, "", "The epoch that the client has acknowledged.",
		one(func(s transport.Stats) int64 { return int64(s.Epoch) })},
	{"understudy.client.sessions", sums, "{session}", "1 while the client has a session, 0 otherwise.",
		one(func(s transport.Stats) int64 { return truth(s.Session != 0) })},
	{"understudy.client.retained", sums, "By", "What may have to be sent again.",
		one(func(s transport.Stats) int64 { return int64(s.Retained) })},
	{"understudy.client.calls", counts, "{call}", "Calls that were begun.",
		one(func(s transport.Stats) int64 { return int64(s.Calls) })},
	{"understudy.client.reissued", counts, "{call}", "Further attempts of calls.",
		one(func(s transport.Stats) int64 { return int64(s.Reissued) })},
	{"understudy.client.rejected", counts, "{reply}", "Replies that weren't accepted: another primary leads, or may.",
		func(s transport.Stats, say func(int64, ...attribute.KeyValue)) {
			say(int64(s.Fenced), Reason.String("fenced"))
			say(int64(s.Expired), Reason.String("late"))
		}},
	{"understudy.client.failovers", counts, "{failover}", "Primaries that took the place of another.",
		one(func(s transport.Stats) int64 { return int64(s.Failovers) })},
	{"understudy.client.malformed", counts, "{message}", "Messages that could not be understood.",
		one(func(s transport.Stats) int64 { return int64(s.Malformed) })},
	{"understudy.client.one_way.failures", counts, "{call}", "One-way calls that have failed after they had returned.",
		one(func(s transport.Stats) int64 { return int64(s.OneWayFailed) })},
	{"understudy.client.lost", counts, "{session}", "Sessions that have ended with DataLoss.",
		one(func(s transport.Stats) int64 { return int64(s.Lost) })},
}

func truth(is bool) int64 {
	if is {
		return 1
	}
	return 0
}

// readings are instruments, and what they read.
type readings[T any] struct {
	of  []reading[T]
	all []metric.Observable // one for each
}

func instruments[T any](m metric.Meter, of []reading[T]) (readings[T], error) {
	all := readings[T]{of: of}
	var failed error
	for _, r := range of {
		var i metric.Observable
		var err error
		switch r.kind {
		case counts:
			i, err = m.Int64ObservableCounter(r.name, metric.WithUnit(r.unit), metric.WithDescription(r.what))
		case sums:
			i, err = m.Int64ObservableUpDownCounter(r.name, metric.WithUnit(r.unit), metric.WithDescription(r.what))
		case lasts:
			i, err = m.Float64ObservableGauge(r.name, metric.WithUnit(r.unit), metric.WithDescription(r.what))
		default:
			i, err = m.Int64ObservableGauge(r.name, metric.WithUnit(r.unit), metric.WithDescription(r.what))
		}
		all.all, failed = append(all.all, i), errors.Join(failed, err)
	}
	return all, failed
}

func (rs readings[T]) observe(to metric.Observer, value T, who ...attribute.KeyValue) {
	for i, r := range rs.of {
		r.read(value, func(n int64, more ...attribute.KeyValue) {
			about := metric.WithAttributes(append(who[:len(who):len(who)], more...)...)
			if r.kind == lasts {
				to.ObserveFloat64(rs.all[i].(metric.Float64Observable), time.Duration(n).Seconds(), about)
				return
			}
			to.ObserveInt64(rs.all[i].(metric.Int64Observable), n, about)
		})
	}
}

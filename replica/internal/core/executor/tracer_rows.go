package executor

import (
	"context"
	"iter"
	"maps"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/understudy-rpc/understudy/internal/replay"
	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/orderstate"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// Describe returns the value of replay.Hooks.Service.
func (a *App) Describe(group, version string) replay.Service {
	isInternal := func(table string) bool { return tables.IsReserved(table) || a.catalog.IsCounterTable(table) }
	s := replay.Service{Group: group, Version: version, IsInternal: isInternal}
	if a.HasTables() {
		s.Tables = maps.Clone(a.catalog.Tables)
		maps.DeleteFunc(s.Tables, func(table string, _ protoreflect.MessageType) bool { return isInternal(table) })
	}
	return s
}

// Rows implements replay.File.
func (tr *Tracer) Rows() iter.Seq[replay.Change] {
	rows := tr.m.rows.All(func(string) bool { return true })
	return func(yield func(replay.Change) bool) {
		for r := range rows {
			if !yield(replay.Change{Table: r.Table, Key: r.Key, After: r.Value}) {
				return
			}
		}
	}
}

// CarriedTables implements replay.File. It names the tables that have rows, but that this release
// does not declare.
func (tr *Tracer) CarriedTables() []string { return tr.m.rows.CarriedWithRows() }

// History returns the epochs and the sessions of a checkpoint, with an empty log.
func (tr *Tracer) History(h *pb.CheckpointHeader) (*orderstate.History, error) {
	past, err := protocolStateFromProto(h)
	if err != nil {
		return nil, err
	}
	return orderstate.NewHistory(past.Executed, past.LastTime, past.Starts, past.Sessions)
}

// Snapshot captures the state of a service with tables. protocol must be as of Executed.
func (tr *Tracer) Snapshot(protocol ProtocolState) (*Snapshot, error) {
	if err := tr.m.app.steps.acquire(context.Background()); err != nil {
		return nil, err
	}
	defer tr.m.app.steps.free()
	return tr.m.snapshot(protocol, tr.streamStates)
}

// streamStates also encodes the streams without a StreamState, which a primary would abort first.
// A restore finds that they cannot resume (the unresumed stream rule).
func (tr *Tracer) streamStates() (states []*pb.StreamState, _ error) {
	for _, st := range tr.m.streams.all() {
		s, err := st.state()
		if err != nil && st.resume.state != nil {
			return nil, err
		}
		states = append(states, s)
	}
	return states, nil
}

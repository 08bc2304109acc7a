package executor

import (
	"slices"

	"github.com/understudy-rpc/understudy/internal/format"
	options "github.com/understudy-rpc/understudy/internal/method"
	"github.com/understudy-rpc/understudy/internal/schema"
	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// After a rollback or beside a canary, a release that the group has run before follows the
// primaries of newer ones (the earlier release rule). It carries the tables that it lacks: it
// stores and replicates their rows without knowing their types.
//
// For a method or a timer that it lacks, it has a stand-in: a Method without a handler, which
// suffices for the entries that run none.
//
// Any other release is quarantined by the first entry that needs what it lacks.

// RemembersReleases reports whether the schema record lists the releases that the group has run, so
// that it can be rolled back to them. That needs tables: otherwise an earlier release would drop
// the service's new state from its snapshots. It also needs CarryProtocol, the first protocol whose
// record has that list.
func (m *Machine) RemembersReleases() bool {
	return m.HasTables() && m.Protocol() >= format.CarryProtocol
}

// declarations returns what this release declares, as far as the group's protocol can store it.
func (m *Machine) declarations() *pb.Schema {
	if m.RemembersReleases() {
		return m.app.Release()
	}
	return schema.BeforeCarryProtocol(m.app.Release()) // omits the request types and the computed indexes
}

// PrimarySchema returns what this release must merge into the schema record to become the primary:
// its own declarations, the tables that it carries, and the release that it replaces.
func (m *Machine) PrimarySchema() *pb.Schema {
	// Only tables with rows need to be carried. A shard keeps even the empty ones, because a move
	// may bring their rows. Only a shard owns slots. MarkRows notes the answer for each table in a
	// copy of the record.
	isShard := m.app.owned() != nil
	record := schema.MarkRows(m.app.record.Load(), func(table string) bool {
		return isShard || m.rows.HasRows(table)
	})

	// Add the record's tables that this release lacks, so that the record keeps listing them.
	release := schema.Carry(record, m.declarations())

	// Record the release that this one replaces, so that the group can be rolled back to it.
	if m.RemembersReleases() {
		release = schema.Remember(record, release)
	}
	return release
}

// followRecord prepares this release for what record has and the release lacks. It makes the tables
// carry the unknown rows, and creates the stand-ins for the unknown methods if the group has run
// this release before.
func (a *App) followRecord(record *pb.Schema) {
	a.tables.SetCarried(schema.CarriedTables(record, a.Release())) // empty unless MayCarry holds

	var standIns map[string]*Method
	if schema.MayCarry(record, a.Release()) {
		standIns = a.newStandIns(record)
	}
	a.standIns.Store(&standIns)
}

// newStandIns returns the stand-ins for the methods that only record has, by name.
func (a *App) newStandIns(record *pb.Schema) map[string]*Method {
	lacked := slices.DeleteFunc(slices.Clone(record.GetMethods()), func(o *pb.MethodOptions) bool {
		return a.methods[o.GetMethod()] != nil
	})
	if len(lacked) == 0 {
		return nil
	}

	// The record describes the request type of each method that has a key and is ordinary. Only the
	// primary runs an ordinary handler, and its entry holds the outcome.
	requests := schema.RequestTypes(record.GetKeyedRequests())
	standIns := map[string]*Method{}
	for _, o := range lacked {
		m := &Method{Name: o.GetMethod(), Options: options.Options{ReadOnly: o.GetReadOnly(), OneWay: o.GetOneWay()}}

		// A stand-in must find the same keys as the primary, because they determine the slot under
		// which the call's idempotency key is stored. With another slot, that key would stay behind
		// when the rows move to another shard, and a retry would run again there. A read is exempt,
		// because its entry locks no keys. SetKey resolves the key's fields in the request type.
		if len(o.GetKey()) > 0 && !m.ReadOnly {
			request := requests[m.Name]
			if request == nil || m.SetKey(o.GetKey(), request) != nil {
				continue // the method is not ordinary, so its entries need the handler anyway
			}
		}
		standIns[m.Name] = m
	}
	return standIns
}

// loggedMethod returns the method with which to execute a request in the log, or nil if this
// release cannot execute it. hasOutcome is set if the entry holds the result of an ordinary
// handler.
func (a *App) loggedMethod(name string, hasOutcome bool) *Method {
	if m := a.methods[name]; m != nil {
		return m
	}

	standIns := a.standIns.Load()
	if standIns == nil { // followRecord has not run
		return nil
	}
	m := (*standIns)[name]
	if m == nil {
		return nil
	}

	// A stand-in has no handler. No backup runs that of a read, or of an entry with an outcome.
	needsHandler := !m.ReadOnly && !hasOutcome
	if needsHandler {
		return nil
	}
	return m
}

// loggedTimer returns the method with which to execute an entry that fires a timer, or nil if this
// release cannot execute it.
func (m *Machine) loggedTimer(w *pb.Wake) *Method {
	name, _ := tables.TimerOf(w.GetTable(), string(w.GetKey())) // w names the timer's row
	if method := m.app.timerMethods()[name]; method != nil {
		return method
	}

	// A stand-in suffices if the entry has the handler's outcome, or only postpones the timer.
	// Either changes the timer's row, so this release must also carry the timer's table.
	needsHandler := w.GetOutcome() == nil && w.GetExtendToUs() == 0
	if needsHandler || !m.rows.IsCarried(tables.TimerTable(name)) {
		return nil
	}
	return &Method{Name: tables.TimerTable(name)} // a timer's method is named after its table
}

// isTaskTimer reports whether the timer in row belongs to an understudy.Task, which is stored as a
// timer. If this release does not declare the timer, the group's schema record tells.
func (m *Machine) isTaskTimer(row tables.Row) bool {
	if !m.rows.IsCarried(row.Table) {
		return m.rows.Catalog().TaskOf(row.Table) != nil
	}
	name, _ := tables.TimerOf(row.Table, row.Key)
	return schema.HasTask(m.app.record.Load(), name)
}

package schema

import (
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"

	"github.com/understudy-rpc/understudy/internal/tables"
	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// A release may lack what the group stores only if the group has run exactly its declarations
// before (the earlier release rule). Such a release carries the tables that it lacks: it keeps
// their rows, and applies the writes of other primaries to them.
//
// Nothing less shows a rollback. A release that has forgotten or renamed a table, and that of
// another service, also lack tables of the record, and may add none.

// MayCarry reports whether release may join a group with the given schema record although it lacks
// some of its tables and methods. It then carries those tables: it stores their rows without
// declaring them. Only a release that the group has run before may do so, as in a rollback.
//
// release has the declarations of the joining binary. The record is the group's replicated copy of
// the declarations of its latest primary.
func MayCarry(record, release *pb.Schema) bool {
	return hasRun(record, release) && findFormerTimer(record, release) == ""
}

// findFormerTimer returns the name of a task in record that release still declares as a plain
// timer, or "". Both use one table, so release would run its timer's handler in place of the task.
func findFormerTimer(record, release *pb.Schema) string {
	// A task is an outside effect that is retried. It has a table of requests under its own name,
	// and a table of timers, which is named like that of a plain timer.
	for _, t := range record.GetTables() {
		name := t.GetName()
		if HasTable(release, tables.TimerTable(name)) && HasTask(record, name) && !HasTask(release, name) {
			return name
		}
	}
	return ""
}

// hasRun reports whether the group has replaced a release with the same tables, methods and
// migrations as release.
func hasRun(record, release *pb.Schema) bool {
	// The record lists their fingerprints. If it has none, save the cost of the hash.
	earlier := record.GetEarlierReleases()
	return len(earlier) > 0 && slices.Contains(earlier, Fingerprint(release))
}

// Fingerprint identifies a release by a hash of the names of its tables, methods and migrations.
// The fingerprint of a group's record is that of its latest primary, less the migrations that have
// not started. Groups store the result, so the computation can never change.
//
// If it omitted the methods, another service whose tables are a subset could join the group. If it
// omitted the migrations, one could finish beside a carried table, which it would never convert.
func Fingerprint(s *pb.Schema) uint64 {
	var names []string
	for _, t := range s.GetTables() {
		if !t.GetCarried() { // a record lists carried tables, but its release does not declare them
			names = append(names, "table "+t.GetName())
		}
	}
	for _, o := range s.GetMethods() {
		names = append(names, "method "+o.GetMethod())
	}
	for _, m := range s.GetMigrations() {
		names = append(names, "migration "+m.GetName())
	}
	slices.Sort(names)

	hash := sha256.New()
	for _, name := range names {
		// The length keeps two different lists of names from giving the same bytes.
		_, _ = fmt.Fprintf(hash, "%d:%s", len(name), name) // a hash never fails
	}
	return binary.BigEndian.Uint64(hash.Sum(nil))
}

// Remember returns what release merges into record when it becomes the primary. If its names differ
// from those of the release that it replaces, the result lists that one as an earlier release, so
// that the group can be rolled back to it. Otherwise it is release itself.
func Remember(record, release *pb.Schema) *pb.Schema {
	// Compare with the merged record, and not with release, whose fingerprint also covers the
	// migrations that have not started.
	replaced := Fingerprint(record)
	if replaced == Fingerprint(Merge(record, release)) {
		return release
	}

	// Schemas are shared, so change a copy. Merge adds this list to the one in the record.
	next := shallowCopy(release)
	next.EarlierReleases = []uint64{replaced}
	return next
}

// Carry returns release, extended by the tables of record that it does not declare, which it marks
// as carried. For example, release 2 has added the table "audits", and release 1 becomes the
// primary again. The record must still list "audits", because the group still stores its rows.
// record must come from MarkRows, which sets HasRows in each table that has rows.
//
// It keeps all the tables that it lacks or none, because a task or a topic consists of several, of
// which some may be empty.
func Carry(record, release *pb.Schema) *pb.Schema {
	// The record is shared, so filter a copy of its list.
	lacked := slices.DeleteFunc(slices.Clone(record.GetTables()), func(t *pb.TableSchema) bool {
		return HasTable(release, t.GetName())
	})

	// Without rows, the tables can simply be dropped. If release may not carry them, Check refuses
	// it.
	if !slices.ContainsFunc(lacked, (*pb.TableSchema).GetHasRows) || !MayCarry(record, release) {
		return release
	}

	// The protobuf descriptors (Files) of release replace those of the record, and may lack the row
	// types of these tables. So each carried table gets a copy of its own. A table that is already
	// carried has one.
	types := rowTypes(record)
	for i, t := range lacked {
		lacked[i] = copyTable(t)
		if !t.GetCarried() {
			lacked[i].Carried = true
			lacked[i].Files = encodeTypes(types[t.GetName()])
		}
	}

	// union sorts the tables by name, as a schema lists them.
	next := shallowCopy(release)
	next.Tables = union(release.GetTables(), lacked, (*pb.TableSchema).GetName)
	return next
}

// CarriedTables returns the sorted names of the tables of record that release carries, whether or
// not they have rows.
func CarriedTables(record, release *pb.Schema) (names []string) {
	if !MayCarry(record, release) {
		return nil
	}
	for _, t := range record.GetTables() {
		if !HasTable(release, t.GetName()) {
			names = append(names, t.GetName())
		}
	}
	return names
}

// AddSource returns the schema that the target of a move of slots merges into its record. source is
// the record of the group that the rows come from. AddSource adds the fields that those rows may
// have, and the releases that source has run, so that a shard that was added after an upgrade can
// be rolled back with the others.
func AddSource(record, source *pb.Schema) *pb.Schema {
	// Merge keeps the declarations of its second argument, here the target's, and adds the stored
	// fields and the earlier releases of the first.
	own := Fingerprint(record)
	next := Merge(source, record)

	// The source lists its current release too. Omit it if the target runs the same, or every move
	// would change the record. Remember adds it when another release replaces it.
	next.EarlierReleases = slices.DeleteFunc(next.GetEarlierReleases(), func(f uint64) bool { return f == own })
	return next
}

// BeforeCarryProtocol returns a copy of release without what a group cannot store before
// format.CarryProtocol: the types of its requests, and the layouts of its computed indexes.
func BeforeCarryProtocol(release *pb.Schema) *pb.Schema {
	// A protocol is a version of what a group logs and stores. Replicas that run an earlier one
	// would drop the request types, and would take a computed index for an index of fields.
	earlier := shallowCopy(release)
	earlier.KeyedRequests = nil
	earlier.IndexLayouts = slices.DeleteFunc(slices.Clone(release.GetIndexLayouts()), (*pb.IndexLayout).GetComputed)
	return earlier
}

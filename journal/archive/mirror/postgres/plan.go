package postgres

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/reflect/protoreflect"
)

// maxColumns is PostgreSQL's limit for one table. Dropped columns count too.
const maxColumns = 1600

// A plan adapts the layout of one table to a release. It drops nothing.
type plan struct {
	before, after table
	statements    []string // they lead from before to after

	format  rowFormat // of the release's rows in after
	omitted []string  // the fields for which the table has no room
	// isRepair means that the plan recreates a column or a table of current rows that an
	// administrator has dropped. All shards must then write their rows again.
	isRepair bool
}

// isEmpty reports whether the table already has the layout that the release needs.
func (p *plan) isEmpty() bool {
	return len(p.statements) == 0 && maps.Equal(p.before.columns, p.after.columns)
}

// newPlan returns the plan that gives t a column for each field of rowType, which may be nil. If
// mayRename is true, the existing columns also get the names of their fields.
func newPlan(t table, rowType protoreflect.MessageType, mayRename bool) *plan {
	p := &plan{before: t, after: t}
	p.createRelations()

	fields := p.selectFields(fieldsOf(rowType))
	toName := slices.DeleteFunc(slices.Clone(fields), func(f field) bool {
		return !mayRename && t.columns[f.columnID] != ""
	})
	p.after.columns = nameColumns(t, toName)
	p.renameColumns()
	p.addColumns(fields)

	p.format = rowFormat{rowType: rowType, fields: fields, isPartial: len(p.omitted) > 0}
	for _, f := range fields {
		p.format.columns = append(p.format.columns, p.after.columns[f.columnID])
	}
	p.format.columns = append(p.format.columns, rawColumn)
	return p
}

func (p *plan) addStatement(format string, args ...any) {
	p.statements = append(p.statements, fmt.Sprintf(format, args...))
}

// These statements lack IF NOT EXISTS, because the mirror must not adopt someone else's table.
const (
	createRows = `CREATE TABLE %v (
	_key text COLLATE "C" NOT NULL, _names text[] NOT NULL, _shard text NOT NULL, _raw bytea,
	CONSTRAINT %s PRIMARY KEY (_key, _shard))`

	// The columns of a fixed size come first, where they need no padding.
	createHistory = `CREATE TABLE %v (
	_id bigint NOT NULL, _entry bigint NOT NULL, _call bigint NOT NULL, _time timestamptz NOT NULL,
	_deleted boolean NOT NULL, _timeline text NOT NULL, _method text NOT NULL, _principal text NOT NULL,
	_key text COLLATE "C" NOT NULL, _names text[] NOT NULL, _shard text NOT NULL, _old__raw bytea, _raw bytea)`

	// New changes reuse the pages that a pruning has freed. With the default operator classes, the
	// summary of such a page would span all values from its pruned changes to its new ones.
	createTimeIndex = `CREATE INDEX %s ON %v USING brin (
	_time timestamptz_minmax_multi_ops, _id int8_minmax_multi_ops)`
)

// createRelations creates the missing relations, with only the mirror's own columns.
func (p *plan) createRelations() {
	// Indexes and tables share their names. A service cannot declare a table with this prefix.
	t := p.before
	index := func(suffix string) string { return quote(toIdentifier("understudy." + t.name + "." + suffix)) }

	if !t.rows.exists() {
		p.addStatement(`CREATE SCHEMA IF NOT EXISTS %s`, quote(t.rows.id[0]))
		p.addStatement(createRows, t.rows, index("key"))
		p.isRepair = t.isRecorded
	}
	if !t.history.exists() {
		p.addStatement(`CREATE SCHEMA IF NOT EXISTS %s`, quote(t.history.id[0]))
		p.addStatement(createHistory, t.history)
		p.addStatement(`CREATE INDEX %s ON %v (_key, _time)`, index("key"), t.history)
		p.addStatement(createTimeIndex, index("time"), t.history)

		// A history has no primary key, whose index the mirror would never read. Without another
		// identity, PostgreSQL refuses deletions once an administrator publishes the table.
		p.addStatement(`ALTER TABLE %v REPLICA IDENTITY FULL`, t.history)
	}
}

// selectFields returns the fields that have a column or can get one, and adds the others to
// p.omitted.
func (p *plan) selectFields(all []field) (selected []field) {
	// A field needs two columns in the history. The last term reserves them for the catalog's
	// fields even if an administrator has dropped the history.
	t := p.before
	width := max(t.rows.width, t.history.width, len(ownHistoryColumns)+2*len(t.columns))

	for _, f := range all {
		switch {
		case t.columns[f.columnID] != "":
			selected = append(selected, f)
		case width+2 <= maxColumns:
			selected = append(selected, f)
			width += 2
		default:
			p.omitted = append(p.omitted, f.name)
		}
	}
	return selected
}

// renameColumns gives the existing columns the names in p.after.
func (p *plan) renameColumns() {
	// Two fields can swap their names, so each column first gets a name that no field can have.
	const statement = `ALTER TABLE %v RENAME COLUMN %s TO %s`
	var final []string
	rename := func(r relation, from, to string) {
		if from != to && slices.Contains(r.columns, from) {
			temporary := fmt.Sprint("understudy.", len(final))
			p.addStatement(statement, r, quote(from), quote(temporary))
			final = append(final, fmt.Sprintf(statement, r, quote(temporary), quote(to)))
		}
	}

	t := p.before
	for _, id := range slices.SortedFunc(maps.Keys(t.columns), columnID.compare) {
		from, to := t.columns[id], p.after.columns[id]
		rename(t.rows, from, to)
		rename(t.history, from, to)
		rename(t.history, oldName(from), oldName(to))
	}
	p.statements = append(p.statements, final...)
}

// addColumns adds the columns that the fields lack.
func (p *plan) addColumns(fields []field) {
	t := p.before
	var toRows, toHistory []string
	for _, f := range fields {
		before, isRecorded := t.columns[f.columnID]
		after := p.after.columns[f.columnID]
		lacks := func(r relation, name string) bool { return !isRecorded || !slices.Contains(r.columns, name) }
		clause := func(name string) string { return "ADD COLUMN " + quote(name) + " " + f.sqlType }

		if lacks(t.rows, before) {
			toRows = append(toRows, clause(after))
			p.isRepair = p.isRepair || isRecorded
		}
		if lacks(t.history, oldName(before)) {
			toHistory = append(toHistory, clause(oldName(after)))
		}
		if lacks(t.history, before) {
			toHistory = append(toHistory, clause(after))
		}
	}

	if len(toRows) > 0 {
		p.addStatement(`ALTER TABLE %v %s`, t.rows, strings.Join(toRows, ", "))
	}
	if len(toHistory) > 0 {
		p.addStatement(`ALTER TABLE %v %s`, t.history, strings.Join(toHistory, ", "))
	}
}

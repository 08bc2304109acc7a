package postgres

import (
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/jackc/pgx/v5"
)

const (
	// maxIdentifier is the length in bytes at which PostgreSQL silently truncates a name.
	maxIdentifier = 63
	// oldPrefix begins the name of the column that has a field's value before a change.
	oldPrefix = "_old_"
	// rawColumn has the encoded row if the other columns cannot hold all of it.
	rawColumn = "_raw"
)

// The names of the mirror's own columns begin with an underscore, so that a field may be called key
// or time.
var (
	keyColumns    = []string{"_key", "_names", "_shard"}
	changeColumns = []string{"_id", "_timeline", "_entry", "_call", "_time", "_method", "_principal", "_deleted"}

	ownRowColumns     = slices.Concat(keyColumns, []string{rawColumn})
	ownHistoryColumns = slices.Concat(ownRowColumns, changeColumns, []string{oldName(rawColumn)})

	// systemColumns exist in every table of PostgreSQL.
	systemColumns = []string{"tableoid", "xmin", "cmin", "xmax", "cmax", "ctid"}
)

// quote returns name quoted for use in SQL.
func quote(name string) string { return pgx.Identifier{name}.Sanitize() }

// truncate returns the whole characters in the first n bytes of s.
func truncate(s string, n int) string { return strings.ToValidUTF8(s[:min(len(s), n)], "") }

// toIdentifier returns the name of a schema, a table or an index. It replaces the end of a long
// name with a hash, so that names with the same beginning stay different.
func toIdentifier(name string) string {
	if len(name) <= maxIdentifier {
		return name
	}
	sum := sha256.Sum256([]byte(name))
	suffix := fmt.Sprintf("_%x", sum[:4])
	return truncate(name, maxIdentifier-len(suffix)) + suffix
}

// oldName returns the name of the history's column that has the previous value of a column.
func oldName(column string) string { return truncate(oldPrefix+column, maxIdentifier) }

// nameColumns returns the name of each column of t, and of a column for each of the given fields.
//
// The fields get their own names, and the other columns keep theirs if those are still free. A
// column whose name is taken gets its field's number as a suffix. The result does not change if it
// becomes t.columns and the call is repeated.
func nameColumns(t table, fields []field) map[columnID]string {
	// List the columns in the order of their precedence. Of two fields whose names collide, the
	// lower number wins, so that reordering their declarations does not swap their names.
	wanted := slices.Clone(fields)
	slices.SortFunc(wanted, func(a, b field) int { return a.compare(b.columnID) })
	others := maps.Clone(t.columns)
	for _, f := range fields {
		delete(others, f.columnID)
	}
	for _, id := range slices.SortedFunc(maps.Keys(others), columnID.compare) {
		wanted = append(wanted, field{columnID: id, name: others[id]})
	}

	taken := reservedNames(t)
	names := map[columnID]string{}
	var displaced []field
	for _, f := range wanted {
		if name := truncate(f.name, maxIdentifier); taken.claim(name) {
			names[f.columnID] = name
		} else {
			displaced = append(displaced, f)
		}
	}

	for _, f := range displaced {
		names[f.columnID] = taken.claimWithSuffix(f)
	}
	return names
}

// nameSet holds the column names that are taken in a table or in its history.
type nameSet map[string]bool

// reservedNames returns the names that no field can have: those of the columns of PostgreSQL, of
// the mirror, and of an administrator.
func reservedNames(t table) nameSet {
	reserved := nameSet{}
	for _, name := range slices.Concat(systemColumns, ownHistoryColumns, t.rows.columns, t.history.columns) {
		reserved[name] = true
	}
	for _, name := range t.columns {
		delete(reserved, name)
		delete(reserved, oldName(name))
	}
	return reserved
}

// claim takes a name and its oldName if both are free, and reports whether it has.
func (taken nameSet) claim(name string) bool {
	old := oldName(name)
	if taken[name] || taken[old] || name == old {
		return false
	}
	taken[name] = true
	taken[old] = true
	return true
}

// claimWithSuffix takes the first free name among NAME_NUMBER, NAME_NUMBER_2 and so on.
func (taken nameSet) claimWithSuffix(f field) string {
	suffix := fmt.Sprintf("_%d", f.number)
	for attempt := 2; ; attempt++ {
		name := truncate(f.name, maxIdentifier-len(oldPrefix)-len(suffix)) + suffix
		if taken.claim(name) {
			return name
		}
		suffix = fmt.Sprintf("_%d_%d", f.number, attempt)
	}
}

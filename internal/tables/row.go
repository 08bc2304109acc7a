package tables

import (
	"cmp"
	"fmt"
	"strings"
	"unicode/utf8"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/slot"
)

// Size limits, in bytes.
const (
	MaxTable  = format.MaxTable  // the name of a table
	MaxKey    = format.MaxKey    // a key
	MaxValue  = format.MaxValue  // an encoded value
	MaxWrites = format.MaxWrites // the encoded writes of one transaction
)

// MaxSegments limits the segments of a key, each of which is a node in the lock table.
const MaxSegments = format.MaxSegments

// CheckTable returns an error if name is not a valid table name.
func CheckTable(name string) error {
	// A reserved name may be longer, because it can consist of a prefix and a name from the user.
	maxLength := MaxTable
	if IsReserved(name) {
		maxLength = format.MaxReservedTable
	}

	// In a row's ID, a zero byte ends the table's name.
	hasValidLength := name != "" && len(name) <= maxLength
	if !hasValidLength || strings.IndexByte(name, 0) >= 0 || !utf8.ValidString(name) {
		// The copy lets callers keep name on the stack.
		return fmt.Errorf("table name %q must have 1 to %d bytes of UTF-8, none of them zero",
			strings.Clone(name), MaxTable)
	}
	return nil
}

// checkStored returns an error unless a stored row may have the table and the key.
func checkStored(table, key string) error {
	if IsReserved(table) && key != "" && len(key) <= format.MaxReservedKey {
		return CheckTable(table)
	}
	return cmp.Or(CheckTable(table), CheckKey(key))
}

// rowID is a table name, a zero byte, the key's two-byte slot and the key. Rows sort by ID, so each
// slot of a table is a contiguous range.
type rowID string

func newRowID(table, key string) rowID {
	s := slot.Of(key)
	return rowID(table + string([]byte{0, byte(s >> 8), byte(s)}) + key)
}

// firstRowID returns the common prefix of the rows of a table in a slot.
func firstRowID(table string, s slot.ID) rowID {
	return rowID(table + string([]byte{0, byte(s >> 8), byte(s)}))
}

// isEntry reports whether id belongs to an index entry instead of a row.
func (id rowID) isEntry() bool { return id[0] == 0 }

func (id rowID) slot() slot.ID {
	i := strings.IndexByte(string(id), 0)
	return slot.ID(id[i+1])<<8 | slot.ID(id[i+2])
}

func (id rowID) split() (table, key string) {
	table, rest, _ := strings.Cut(string(id), "\x00")
	return table, rest[2:]
}

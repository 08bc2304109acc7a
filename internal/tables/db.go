// Package tables holds the rows of a service's tables in a copy-on-write B-tree, and provides the
// transactions through which handlers access them.
//
// Values are stored in encoded form, so that a handler cannot retain a reference to the state.
package tables

import (
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/tidwall/btree"

	"github.com/understudy-rpc/understudy/internal/slot"
)

// tree maps rows to encoded values, which are never nil and never modified.
type tree = btree.Map[rowID, []byte]

// DB is a set of tables. It is safe for concurrent use.
type DB struct {
	tables []string // the tables that transactions may access; rows may belong to others

	mu    sync.Mutex
	rows  *tree
	owned atomic.Pointer[slot.Share] // changed under mu, so that a copy has the rows of its slots
}

// New returns an empty DB with the given tables.
func New(tables ...string) (*DB, error) {
	for i, name := range tables {
		if err := CheckTable(name); err != nil {
			return nil, err
		}
		if slices.Contains(tables[:i], name) {
			return nil, fmt.Errorf("two tables are named %q", name)
		}
	}
	return &DB{tables: slices.Clone(tables), rows: new(tree)}, nil
}

// Clone returns an independent copy of s in constant time.
func (s *DB) Clone() *DB {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.withRows(s.rows.Copy())
}

// withRows returns a DB like s with other rows. The caller must hold s.mu.
func (s *DB) withRows(rows *tree) *DB {
	c := &DB{tables: s.tables, rows: rows}
	c.owned.Store(s.Owned())
	return c
}

func (s *DB) cloneRows() *tree {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.rows.Copy()
}

// cloneKeys returns a copy of the rows with the given keys. Unlike Clone, it does not force later
// writes to copy nodes of the tree.
func (s *DB) cloneKeys(keys []string) *DB {
	rows := new(tree)
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, table := range s.tables {
		for _, key := range keys {
			id := newRowID(table, key)
			if value, ok := s.rows.Get(id); ok {
				rows.Set(id, value)
			}
		}
	}
	return s.withRows(rows)
}

// get returns a row's value, or nil if the row does not exist.
func (s *DB) get(id rowID) []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	value, _ := s.rows.Get(id)
	return value
}

// Apply commits w atomically. If w is malformed, it returns an error and changes nothing. It does
// not retain w.
func (s *DB) Apply(w Writes) error {
	records := make([]record, 0, 4)
	for len(w) > 0 {
		r, rest, err := cutRecord(w)
		if err != nil {
			return fmt.Errorf("decode table writes: %w", err)
		}
		records, w = append(records, r), rest
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, r := range records {
		r.applyTo(s.rows)
	}
	return nil
}

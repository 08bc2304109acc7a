package tables

import "slices"

// A carried table is one that a newer release has added, and that the catalog lacks. The DB stores
// its rows, and counts them in the footprint, but no transaction can read them.

// SetCarried sets the undeclared tables whose writes Apply accepts. It retains names.
func (s *DB) SetCarried(names []string) { s.carried.Store(&names) }

// IsCarried reports whether the last call of SetCarried has named a table.
func (s *DB) IsCarried(table string) bool {
	names := s.carried.Load()
	return names != nil && slices.Contains(*names, table)
}

// IsCarriedTimer reports whether the row of a timer with the given table and key belongs to a timer
// or a task whose table is carried.
func (s *DB) IsCarriedTimer(table, key string) bool {
	if table == GroupTimers { // it has the timers with the empty key, under their names
		table = TimerTable(key)
	}
	return s.IsCarried(table)
}

// CarriedWithRows returns the carried tables that have rows, in the order given to SetCarried.
func (s *DB) CarriedWithRows() (withRows []string) {
	names := s.carried.Load()
	if names == nil {
		return nil
	}

	for _, table := range *names {
		if s.HasRows(table) {
			withRows = append(withRows, table)
		}
	}
	return withRows
}

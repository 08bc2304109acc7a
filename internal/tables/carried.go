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

// IsCarriedTimer reports whether a timer's row, given by its table and key, belongs to a timer or a
// task that only a newer release declares.
func (s *DB) IsCarriedTimer(table, key string) bool {
	// All timers with the empty key share one table, in which the timer's name is the row's key.
	// But SetCarried names a timer by its own table, which TimerTable derives from that name.
	if table == GroupTimers {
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

package tables

// A Delta describes a transaction's writes to the state quota. Sizes are footprints in bytes. It
// omits indexes, so it is the same on every replica.
type Delta struct {
	Growth int // of all rows; negative if they shrink
	Data   int // the part of Growth that is neither timers nor TTLs
	Outbox int // the part of Data that is one-way calls

	// Rewritten is the former size of the service's rows that are replaced or deleted. Each counts
	// at most maxRewritten, so that appending to a large row is adding data.
	Rewritten int
	// Created and Removed count rows, one-way calls and timers, but not TTLs. An existing row that
	// gets its first TTL counts as removed.
	Created, Removed int
	// Expiring counts the created rows that have a TTL.
	Expiring int
	// Attaches reports that the first created row or timer has the key of an existing row.
	Attaches bool
	// StartsTimer reports that a timer or a TTL is set that was not pending.
	StartsTimer bool
}

const maxRewritten = 512

// MaxGrowth returns an upper bound on Delta().Growth, in constant time.
func (tx *Tx) MaxGrowth() int {
	const maxRatio = 32 // of a row's footprint to its encoded size, which is highest for the smallest row
	return tx.Size() * maxRatio
}

// Delta returns the effect of the buffered writes.
func (tx *Tx) Delta() (d Delta) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	for id, value := range tx.writes.all {
		table, key := id.split()
		old := tx.db.get(nil, id)
		growth := footprint(id, value) - footprint(id, old)
		d.Growth += growth
		switch {
		case table == TTLTable:
			if old == nil && value != nil && tx.db.hasRowOfTTL(key) {
				d.Removed++
			} else if old == nil && value != nil {
				d.Expiring++
			}
		case old == nil && value != nil:
			d.Attaches = d.Attaches || d.Created == 0 && tx.db.hasKey(key)
			d.Created++
		case old != nil && value == nil:
			d.Removed++
		}
		if !IsTimerTable(table) {
			d.Data += growth
		} else if old == nil && value != nil {
			d.StartsTimer = true
		}
		if IsOutboxTable(table) {
			d.Outbox += growth
		}
		if !IsReserved(table) {
			d.Rewritten += min(footprint(id, old), maxRewritten)
		}
	}
	return d
}

// hasKey reports whether any table of the service has a row with the key.
func (s *DB) hasKey(key string) bool {
	for table := range s.catalog.Tables {
		if !IsReserved(table) && s.Get(table, key) != nil {
			return true
		}
	}
	return false
}

// hasRowOfTTL reports whether the row exists that a key of TTLTable belongs to.
func (s *DB) hasRowOfTTL(key string) bool {
	row, ok := rowOfTTL(key)
	return ok && s.Get(row.Table, row.Key) != nil
}

// Growth returns the change of the Footprint that the buffered writes would cause. Unlike Delta, it
// includes the index entries of this replica.
func (tx *Tx) Growth() (bytes int) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	c := tx.db.catalog
	for id, value := range tx.writes.all {
		bytes += c.footprint(record{id, value}) - c.footprint(record{id, tx.db.get(nil, id)})
	}
	return bytes
}

package tables

import (
	"bufio"
	"fmt"
	"io"
	"strings"
)

// The estimated heap bytes of a row apart from its ID and value. They determine which calls the
// state quota refuses, so all replicas need the same values.
const (
	rowOverhead    = 112 // its item in a B-tree whose nodes are partly empty
	timerOverhead  = 160 // its item in the primary's queue of timers
	outboxOverhead = 208 // its message, list element and map entry in the primary's queue of one-way calls
)

// footprint estimates the heap bytes of a row or an index entry, or returns 0 if value is nil. The
// extra eighth covers the allocator's size classes.
func footprint(id rowID, value []byte) int {
	if value == nil {
		return 0
	}
	n := len(id) + len(value)
	overhead := rowOverhead
	if id[0] == 0 { // an entry shares the value of its row
		n = len(id)
	} else if strings.HasPrefix(string(id), Reserved) {
		if table, _ := id.split(); IsTimerTable(table) {
			overhead += timerOverhead
		} else if IsOutboxTable(table) {
			overhead += outboxOverhead
		}
	}
	return overhead + n + n/8
}

// footprint estimates the heap bytes of an existing row and its index entries.
func (c *Catalog) footprint(r record) int {
	size := footprint(r.id, r.value)
	c.reindex(r, nil, func(entry record) { size += footprint(entry.id, entry.value) })
	return size
}

// Footprint estimates the heap bytes of all rows and index entries.
func (s *DB) Footprint() int { return int(s.footprint.Load()) }

// FootprintOf returns the Footprint of the rows in w, which must have passed Check.
func (s *DB) FootprintOf(w Writes) (size int) {
	records, _ := s.decode(nil, w) // Check has returned any error
	for _, r := range records {
		size += s.catalog.footprint(r)
	}
	return size
}

// MaxIndexes returns the highest number of indexes that one table has.
func (s *DB) MaxIndexes() int { return s.catalog.maxIndexes }

// Measure returns the Footprint that a DB would have after restoring a checkpoint, in constant
// memory.
func (c *Catalog) Measure(checkpoint io.Reader) (size int, err error) {
	d := &decoder{in: bufio.NewReader(checkpoint)}
	if err := d.readRows(func(r record) { size += c.footprint(r) }); err != nil {
		return 0, fmt.Errorf("decode tables: %w", err)
	}
	return size, nil
}

// OutboxFootprint returns a lower bound on the footprint of a one-way call with a request of the
// given size.
func OutboxFootprint(requestBytes int) int { return rowOverhead + outboxOverhead + requestBytes }

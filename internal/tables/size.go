package tables

import (
	"bufio"
	"fmt"
	"io"
	"strings"

	"google.golang.org/protobuf/encoding/protowire"
)

// The estimated heap bytes of a row apart from its ID and value. They determine which calls the
// state quota refuses, so all replicas need the same values.
const (
	rowOverhead    = 112 // its item in a B-tree whose nodes are partly empty
	timerOverhead  = 160 // its item in the primary's queue of timers
	outboxOverhead = 208 // its message, list element and map entry in the primary's queue of one-way calls
)

// footprint estimates the heap bytes of a row or an index entry, or returns 0 if value is nil.
func footprint(id rowID, value []byte) int {
	if value == nil {
		return 0
	}
	if id[0] == 0 { // an entry shares the value of its row
		return itemFootprint(len(id))
	}

	if strings.HasPrefix(string(id), Reserved) {
		switch table, key := id.split(); {
		case IsTimerTable(table):
			return timerOverhead + itemFootprint(len(id)+timerSize(key, value))
		case IsOutboxTable(table):
			return outboxOverhead + itemFootprint(len(id)+len(value))
		}
	}
	return itemFootprint(len(id) + len(value))
}

// itemFootprint estimates the heap bytes of an item of a B-tree that holds n bytes. The extra
// eighth covers the allocator's size classes.
func itemFootprint(n int) int { return rowOverhead + n + n/8 }

// timerSize returns the bytes that the value of the timer with the given key counts as.
//
// Renewing a lease must not grow the state, or a full group would refuse it. The timer's numbers,
// whose encoded lengths vary, therefore count as a constant. The keys that its handler holds count
// as at least the timer's own, which is the longest that a call with one key can store.
func timerSize(key string, value []byte) int {
	const (
		numbersSize   = 28
		keyHeaderSize = 3 // the tag and the length
	)

	keysSize := 0
	for rest := value; len(rest) > 0; {
		_, wireType, n := protowire.ConsumeField(rest)
		if n < 0 { // a malformed value is a dead letter, which still takes memory
			return len(value)
		}
		if wireType == protowire.BytesType {
			keysSize += n
		}
		rest = rest[n:]
	}
	return numbersSize + max(keysSize, keyHeaderSize+len(key))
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
func OutboxFootprint(requestBytes int) int { return outboxOverhead + itemFootprint(requestBytes) }

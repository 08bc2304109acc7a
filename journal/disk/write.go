package disk

import (
	"fmt"

	"github.com/cockroachdb/pebble/v2"
)

// maxPackSize is the size in bytes above which no more records are packed into one Pebble value.
const maxPackSize = 1 << 20

// writer writes entries in Pebble batches. A state change gets its own batch after the earlier
// records, and is synced even at Async.
type writer struct {
	store *store

	next  uint64 // the number of the next entry
	batch *pebble.Batch
	pack  []byte // records that will be stored under one key
	first uint64 // number of the first record in pack
}

func (w *writer) writeAll(entries []entry) bool {
	for _, e := range entries {
		if e.change != nil && !w.commit() {
			return false
		}
		w.add(e.record)
		if e.change != nil && !w.change(e.change) {
			return false
		}
	}
	return w.commit()
}

func (w *writer) add(record [][]byte) {
	if len(w.pack) > maxPackSize {
		w.put()
	}
	if len(w.pack) == 0 {
		w.first = w.next
	}
	w.pack = appendRecord(w.pack, record...)
	w.next++
}

// put adds the current pack to the batch. Set can fail only on a batch that has already failed.
func (w *writer) put() {
	if w.batch == nil {
		w.batch = w.store.db.NewBatch()
	}
	if len(w.pack) > 0 {
		_ = w.batch.Set(recordKey(w.first), w.pack, nil)
		w.pack = w.pack[:0]
	}
}

func (w *writer) change(c *change) bool {
	w.put()
	if err := w.store.compact(w.batch, c.upTo); err != nil {
		w.store.failure.set(fmt.Errorf("disk: read log: %w", err))
		return false
	}
	_ = w.batch.Set(stateKey, c.state, nil)
	if !w.commit() {
		return false
	}
	if err := w.store.wal.sync(); err != nil {
		w.store.failure.set(fmt.Errorf("disk: write log: %w", err))
		return false
	}
	return true
}

func (w *writer) commit() bool {
	w.put()
	if w.batch.Empty() {
		return true
	}
	b := w.batch
	w.batch = nil
	return w.store.write(b)
}

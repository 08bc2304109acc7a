package tables

import "github.com/tidwall/btree"

// A buffer holds uncommitted records. They are few and short-lived, so they need no pages.
type buffer = btree.Map[rowID, []byte]

// writeSet holds the buffered writes of a transaction. Most transactions write one row, so it
// builds a buffer only for the second. The zero value is empty.
type writeSet struct {
	only record  // unused if its ID is empty
	rows *buffer // a nil value is a deletion
}

func (w *writeSet) get(id rowID) (value []byte, ok bool) {
	if w.rows != nil {
		return w.rows.Get(id)
	}
	if w.only.id == id {
		return w.only.value, true
	}
	return nil, false
}

// set buffers the write r, and returns the earlier write to the same row, if any. The first row is
// stored in w.only, so that a transaction allocates the tree w.rows only for a second one.
func (w *writeSet) set(r record) (old []byte, replaced bool) {
	if w.rows == nil {
		previous := w.only
		if previous.id == "" || previous.id == r.id {
			w.only = r
			return previous.value, previous.id != ""
		}
		*w = writeSet{rows: new(buffer)}
		w.rows.Set(previous.id, previous.value)
	}
	return w.rows.Set(r.id, r.value)
}

// all iterates over the writes, sorted by row.
func (w *writeSet) all(yield func(rowID, []byte) bool) {
	if w.rows != nil {
		w.rows.Scan(yield)
	} else if w.only.id != "" {
		yield(w.only.id, w.only.value)
	}
}

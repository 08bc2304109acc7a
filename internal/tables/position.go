package tables

import (
	"bytes"
	"slices"
)

// Two kinds of row name the entry that has written them: a timer, and a one-way call by its key. An
// ordinary handler writes them before it has an entry.

// AddPosition completes the writes of an ordinary handler for their entry, and leaves w unchanged.
// It records the entry in each named timer. It replaces the row of the n-th one-way call, counting
// from 1, with the result of outboxRow. Malformed writes stay so, for [DB.Commit] to report.
func AddPosition(w Writes, entry uint64, outboxRow func(n int, value []byte) Row) Writes {
	var completed Writes // w[:copied] with the changes so far
	copied := 0
	calls := 0
	for start, end := 0, 0; start < len(w); start = end {
		l, err := parseHeader(w[start:])
		end = start + l.end
		if err != nil || end > len(w) {
			return w
		}

		// Most rows are the user's, and are skipped without a copy of their names.
		encoded := w[start:end]
		if l.deleted || !bytes.HasPrefix(encoded[headerSize:l.key], []byte(Reserved)) {
			continue
		}

		row := Row{Table: string(encoded[headerSize:l.key]), Value: encoded[l.value:]}
		switch {
		case IsOutboxTable(row.Table):
			calls++
			row = outboxRow(calls, row.Value)
		case IsTimerTable(row.Table) && row.Table != TTLTable:
			timer := DecodeTimer(row.Value)
			timer.SetBy = entry
			row.Key = string(encoded[l.key:l.value])
			row.Value = EncodeTimer(timer)
		default:
			continue
		}

		completed = slices.Grow(completed, len(w)-copied)
		completed = append(completed, w[copied:start]...)
		completed = record{newRowID(row.Table, row.Key), row.Value}.appendTo(completed)
		copied = end
	}

	if copied == 0 {
		return w
	}
	return append(completed, w[copied:]...)
}

package tables

import (
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// A PreparedWrite is a write that is ready for [Tx.Store], or the reason why it is invalid.
type PreparedWrite struct {
	record  record
	results rowResults
	err     error
}

// Put sets a row to a copy of m.
func (tx *Tx) Put(table, key string, m proto.Message) { tx.Store(tx.PreparePut(table, key, m)) }

// Delete removes a row if it exists.
func (tx *Tx) Delete(table, key string) { tx.write(table, key, nil) }

// write buffers a handler's write of an encoded value, or a deletion if value is nil.
func (tx *Tx) write(table, key string, value []byte) {
	tx.Store(tx.prepareWrite(Row{table, key, value}))
}

// PreparePut is the first half of Put, and does not change tx. It calls the functions of the
// table's computed indexes. Those are the user's code, which must not run under Tx.Lock, so call it
// before that.
func (tx *Tx) PreparePut(table, key string, m proto.Message) PreparedWrite {
	// m may hold an unknown field from a newer release, in a oneof of which the handler has set
	// another member. Drop it, or that release could read the old member. A nil m fails below.
	if m != nil {
		tx.db.dropReplacedMembers(table, m.ProtoReflect())
	}
	value, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
	switch {
	case err != nil || !m.ProtoReflect().IsValid():
		// IsValid is false for a nil pointer. Omit the text of err, which varies between binaries,
		// because all replicas must return the same error.
		return PreparedWrite{err: status.Errorf(codes.InvalidArgument,
			"understudy: table %q: value is nil, has invalid UTF-8 or lacks a required field", table)}
	case tx.protocol >= format.RowDepthProtocol && wire.IsTooDeep(m, value):
		// The protobuf decoder limits the nesting, so every later Get of the row would fail, and so
		// would every scan across it. Earlier protocols (versions of the log's rules) accept such a
		// row, and a replay of their entries must do the same.
		return PreparedWrite{err: status.Errorf(codes.InvalidArgument,
			"understudy: table %q: value nests more than %d messages", table, format.MaxRowDepth)}
	case len(value) == 0: // an empty message is still a row, but a nil value would delete it
		return tx.prepareWrite(Row{table, key, []byte{}})
	default:
		// Replicas compare their writes, so equal messages must have equal bytes. Deterministic
		// only sorts maps. Canonical also sorts the fields, and re-encodes each Any.
		return tx.prepareWrite(Row{table, key, wire.Canonical(m, value)})
	}
}

// prepareWrite validates a handler's write or deletion. checkRow requires a declared table, and a
// valid key at or below one that the call has locked (the transaction's keys). A read-only
// transaction ignores that error, because prepareRow refuses the write with a more useful one.
func (tx *Tx) prepareWrite(r Row) PreparedWrite {
	if err := tx.checkRow(r.Table, r.Key); err != nil && !tx.readOnly {
		return PreparedWrite{err: err}
	}
	return tx.prepareRow(r)
}

// prepareRow is like prepareWrite, but the transaction's keys need not cover the row.
func (tx *Tx) prepareRow(r Row) (w PreparedWrite) {
	switch {
	case tx.readOnly:
		w.err = status.Errorf(codes.FailedPrecondition, "understudy: table %q: write in a read-only method", r.Table)
	case len(r.Value) > MaxValue:
		w.err = status.Errorf(codes.InvalidArgument,
			"understudy: table %q: value is too large: %d bytes, the maximum is %d", r.Table, len(r.Value), MaxValue)
	default:
		w.record = record{newRowID(r.Table, r.Key), r.Value}

		// Run the user's functions of the table's computed indexes. A failure refuses the row.
		w.results, w.err = tx.db.catalog.computeForPut(r)
	}
	return w
}

// Store is the second half of Put. It buffers w, or fails the transaction if w is invalid.
func (tx *Tx) Store(w PreparedWrite) {
	if w.err != nil {
		tx.Fail(w.err)
		return
	}

	// The transaction keeps the index functions' results, for its own scans and its quota check.
	tx.buffer(w.record, w.results)
}

package store

import (
	"iter"
	"slices"
	"sync"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/wire"
)

// Tx is a transaction. It buffers its writes and reads them back. The first invalid operation
// fails the transaction: later reads find nothing, and all writes are dropped. A Tx is safe for
// concurrent use and needs no cleanup.
type Tx struct {
	store    *Store
	keys     []string // the keys that may be accessed; nil allows all
	readOnly bool

	mu     sync.Mutex
	writes writeSet
	size   int // of the encoded writes
	err    error
}

// Begin starts a transaction on the given keys, or on all keys if keys is nil. The caller must
// prevent other writes to these keys until it has applied or dropped the transaction's writes.
func (s *Store) Begin(keys []string) *Tx { return &Tx{store: s, keys: keys} }

// BeginRead starts a read-only transaction on the given keys, or on all keys if keys is nil. The
// transaction does not observe later writes, so it needs no locks.
func (s *Store) BeginRead(keys []string) *Tx {
	if keys == nil {
		return &Tx{store: s.Clone(), readOnly: true}
	}
	return &Tx{store: s.cloneKeys(keys), keys: keys, readOnly: true}
}

// Refresh lets a transaction from BeginRead observe the writes applied so far. A scan in progress
// is not affected.
func (s *Store) Refresh(tx *Tx) {
	view := s.BeginRead(tx.keys).store
	tx.store.mu.Lock()
	defer tx.store.mu.Unlock()
	tx.store.rows = view.rows
}

// Err returns the status error of the first invalid operation, or nil.
func (tx *Tx) Err() error {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	return tx.err
}

// fail records err unless the transaction has already failed.
func (tx *Tx) fail(err error) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.err == nil {
		tx.err = err
	}
}

func (tx *Tx) checkTable(table string) error {
	if !slices.Contains(tx.store.tables, table) {
		return status.Errorf(codes.FailedPrecondition, "understudy: table %q is not registered with the replica", table)
	}
	return nil
}

func (tx *Tx) checkRow(table, key string) error {
	if err := CheckKey(key); err != nil {
		return status.Errorf(codes.InvalidArgument, "understudy: invalid key for table %q: %v", table, err)
	}
	if tx.keys != nil && !slices.Contains(tx.keys, key) {
		return status.Errorf(codes.FailedPrecondition,
			"understudy: table %q: key %q is not declared by the method's key option", table, key)
	}
	return tx.checkTable(table)
}

// Get decodes a row into m and reports whether the row exists.
func (tx *Tx) Get(table, key string, m proto.Message) bool {
	if err := tx.checkRow(table, key); err != nil {
		tx.fail(err)
		return false
	}
	value := tx.read(newRowID(table, key))
	return value != nil && tx.unmarshal(table, key, value, m)
}

func (tx *Tx) read(id rowID) []byte {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.err != nil {
		return nil
	}
	if value, ok := tx.writes.get(id); ok {
		return value
	}
	return tx.store.get(id)
}

// unmarshal omits protobuf's error text, which varies between binaries, from the replicated error.
func (tx *Tx) unmarshal(table, key string, value []byte, m proto.Message) bool {
	if proto.Unmarshal(value, m) == nil {
		return true
	}
	proto.Reset(m)
	tx.fail(status.Errorf(codes.Internal, "understudy: table %q: the stored value of key %q is not a valid %s",
		table, key, proto.MessageName(m)))
	return false
}

// Put sets a row to a copy of m.
func (tx *Tx) Put(table, key string, m proto.Message) {
	value, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
	switch {
	case err != nil || !m.ProtoReflect().IsValid():
		tx.fail(status.Errorf(codes.InvalidArgument,
			"understudy: table %q: value is nil, has invalid UTF-8 or lacks a required field", table))
	case len(value) == 0:
		tx.write(table, key, []byte{})
	default:
		tx.write(table, key, wire.Canonical(m, value))
	}
}

// Delete removes a row if it exists.
func (tx *Tx) Delete(table, key string) { tx.write(table, key, nil) }

func (tx *Tx) write(table, key string, value []byte) {
	switch err := tx.checkRow(table, key); {
	case tx.readOnly:
		tx.fail(status.Errorf(codes.FailedPrecondition, "understudy: table %q: write in a read-only method", table))
	case err != nil:
		tx.fail(err)
	case len(value) > MaxValue:
		tx.fail(status.Errorf(codes.InvalidArgument,
			"understudy: table %q: value is too large: %d bytes, the maximum is %d", table, len(value), MaxValue))
	default:
		tx.buffer(record{newRowID(table, key), value})
	}
}

func (tx *Tx) buffer(r record) {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.err != nil {
		return
	}
	if old, replaced := tx.writes.set(r); replaced {
		tx.size -= record{r.id, old}.size()
	}
	if tx.size += r.size(); tx.size > MaxWrites {
		tx.err = status.Errorf(codes.ResourceExhausted,
			"understudy: the call's table writes exceed %d bytes; split the work into several calls", MaxWrites)
	}
}

// Scan iterates over the rows of a table that follow the key after, or over all if after is empty.
// It decodes each into a message from newValue. It does not observe writes made during the loop.
func (tx *Tx) Scan(table, after string, newValue func() proto.Message) iter.Seq2[string, proto.Message] {
	return func(yield func(string, proto.Message) bool) {
		if err := tx.checkScan(table); err != nil {
			tx.fail(err)
			return
		}
		first := rowID(table)
		if after != "" {
			first = newRowID(table, after) + "\x00"
		}
		tx.view().Ascend(first, func(id rowID, value []byte) bool {
			rowTable, key := id.split()
			m := newValue()
			return rowTable == table && tx.Err() == nil && tx.unmarshal(table, key, value, m) && yield(key, m)
		})
	}
}

func (tx *Tx) checkScan(table string) error {
	if tx.keys != nil {
		return status.Errorf(codes.FailedPrecondition,
			"understudy: table %q: All requires a method without a key option", table)
	}
	return tx.checkTable(table)
}

// view returns a copy of the rows with the buffered writes applied.
func (tx *Tx) view() *tree {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	rows := tx.store.cloneRows()
	for id, value := range tx.writes.all {
		record{id, value}.applyTo(rows)
	}
	return rows
}

// TakeWrites removes and returns the buffered writes, for [Store.Apply]. It returns nil if there
// are none or the transaction has failed. The transaction remains usable.
func (tx *Tx) TakeWrites() Writes {
	tx.mu.Lock()
	defer tx.mu.Unlock()
	if tx.err != nil || tx.size == 0 {
		return nil
	}
	w := make(Writes, 0, tx.size)
	for id, value := range tx.writes.all {
		w = record{id, value}.appendTo(w)
	}
	tx.writes, tx.size = writeSet{}, 0
	return w
}

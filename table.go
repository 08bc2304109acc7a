package understudy

import (
	"context"
	"fmt"
	"iter"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/internal/tables"
	"github.com/understudy-rpc/understudy/internal/turn"
)

// A Table is a replicated map from string keys to protobuf messages of type V. Understudy stores,
// checkpoints and transfers its rows. The Table itself holds no data, so it is usually a package
// variable, and several replicas in one process can share it. It is safe for concurrent use.
//
// A call reads its own writes. Its writes to all tables are committed together when the handler
// returns nil, and discarded if the handler returns an error or panics. An ordered streaming
// handler also commits whenever it calls Send, Recv or [Wait].
//
// The methods return no errors. Instead, an invalid operation fails the call on every replica,
// whatever the handler returns, and the call's later reads find nothing. The status code is:
//   - InvalidArgument if a key is empty or exceeds 1 KiB, or a value is nil, cannot be marshalled
//     or exceeds 1 MiB.
//   - FailedPrecondition if the method has a key option that does not cover the key, a read-only
//     method writes, or the table is not registered with the replica.
//   - ResourceExhausted if the call's writes exceed 16 MiB.
//   - Internal if a stored value is not a valid V.
//
// The methods panic unless ctx derives from the context of a handler in a service with tables, from
// Replica.ReadContext, or from understudytest.Context.
type Table[V proto.Message] struct{ name string }

// AnyTable is a [Table] with any value type.
type AnyTable interface {
	// Name returns the table's name.
	Name() string

	newValue() proto.Message
}

// NewTable declares a table. V must be a pointer to a generated message type. The name identifies
// the rows in checkpoints, so it must stay the same across versions of the service. NewTable panics
// if the name is empty, exceeds 128 bytes or contains a zero byte.
func NewTable[V proto.Message](name string) *Table[V] {
	if err := tables.CheckTable(name); err != nil {
		panic("understudy: NewTable: " + err.Error())
	}
	return &Table[V]{name}
}

// Name returns the table's name.
func (t *Table[V]) Name() string { return t.name }

// Get returns a copy of the value of key, or a new empty message and false if there is none.
// Changes to the copy have no effect until it is passed to Put.
func (t *Table[V]) Get(ctx context.Context, key string) (value V, found bool) {
	m := t.newValue()
	found = t.tx(ctx).Get(t.name, key, m)
	return m.(V), found
}

// Put sets key to a copy of value. A message with no fields set is a valid value.
func (t *Table[V]) Put(ctx context.Context, key string, value V) { t.tx(ctx).Put(t.name, key, value) }

// Delete removes key if it exists.
func (t *Table[V]) Delete(ctx context.Context, key string) { t.tx(ctx).Delete(t.name, key) }

// All iterates over copies of the rows that follow the key after, or of all rows if after is empty.
// To paginate, pass the last key of the previous page, which need not exist any more. Only methods
// without a key option may use All. The loop may write to the table, but does not observe that.
//
// In a sharded service, All sees the rows of one group. It fails the call with FailedPrecondition
// or Unavailable if the caller expects other rows; see transport.CallGroup.
//
// The order is the same on every replica, but it is not alphabetical: rows are sorted by a hash of
// the key up to its first slash, and then by key. All(ctx, "alice/") therefore starts with the keys
// that have this prefix, in byte order.
func (t *Table[V]) All(ctx context.Context, after string) iter.Seq2[string, V] {
	return func(yield func(string, V) bool) {
		for key, m := range t.tx(ctx).Scan(t.name, after, t.newValue) {
			if !yield(key, m.(V)) {
				return
			}
		}
	}
}

func (t *Table[V]) newValue() proto.Message {
	var zero V
	return zero.ProtoReflect().Type().New().Interface()
}

func (t *Table[V]) tx(ctx context.Context) *tables.Tx {
	tx := turn.TxFromContext(ctx)
	if tx == nil {
		panic(fmt.Sprintf("understudy: table %q needs the context of a handler in a service with tables; "+
			"in a unit test, use understudytest.Context", t.name))
	}
	return tx
}

package tables

import (
	"bytes"
	"encoding/binary"
	"errors"
	"fmt"
	"reflect"
	"runtime/debug"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/understudy-rpc/understudy/internal/format"
)

// A Func makes an Index computed: a function of the user supplies its columns. The public API calls
// such an index a view.
//
// The function runs for each new value of a row, while no mutex of this package is locked. The
// index stores the result, and the row's next write undoes the stored result. Even if the function
// is random, a row therefore has at most one entry, and a deleted row leaves none behind.
type Func struct {
	// Type is the type of the values: a scalar, a time, or a struct of those.
	Type reflect.Type
	// IsSum makes the index keep a total for each group of rows with equal values, instead of an
	// entry for each row.
	IsSum bool
	// Call returns the values and the amount of an encoded row. If ok is false, the index omits the
	// row. Call must be safe for concurrent use, and may panic.
	Call func(key string, row []byte) (values any, amount int64, ok bool)
}

// A result is the encoded outcome of a Func for one row. It is nil if the index omits the row.
// Otherwise it starts with the kind of the entry that the row leads to:
//
//	rowEntry       followed by the columns
//	totalEntry     followed by the columns and the amount
//	failureEntry   alone
type result []byte

const amountSize = 8

// kind returns the kind of the entry that r leads to. r must not be nil.
func (r result) kind() entryKind { return entryKind(r[0]) }

// columns returns the encoded values that the function has returned.
func (r result) columns() []byte {
	if r.kind() == totalEntry {
		return r[1 : len(r)-amountSize]
	}
	return r[1:]
}

// amount returns what the row adds to its group's sum. The kind of r must be totalEntry.
func (r result) amount() int64 { return int64(binary.BigEndian.Uint64(r[len(r)-amountSize:])) }

// rowResults holds a row's result for each computed index of its table. It is nil for a deletion,
// and if the table has no such index.
type rowResults []result

// A FuncFailure describes why a Func has no result for a row.
type FuncFailure struct {
	Index *Index
	Key   string
	Cause any    // the argument of a panic, or an error
	Stack []byte // nil unless the function has panicked
}

// errPanicked omits the argument of the panic, which may contain addresses. The error of a
// deterministic handler must be equal on all replicas.
var errPanicked = errors.New("its function has panicked; see the replica's log")

// compute calls the function of x for an existing row, and encodes what it returns. The result is
// nil if the index omits the row, because the function says so, or because the row's key has too
// few segments. The error reports a panic, or values that are too large.
func (c *Catalog) compute(x *index, key string, row []byte) (r result, err error) {
	// An index sorts the rows below each key of x.Depth segments, such as "a/b" below "a" at depth
	// 1. ancestor reports whether the row is below such a key.
	if _, isIndexed := ancestor(key, x.Depth); !isIndexed {
		return nil, nil
	}

	// A panic must not reach the caller. In a commit, in a restore or in a goroutine of a handler
	// it would end this replica, and then each of its successors.
	defer func() {
		if p := recover(); p != nil {
			err = errPanicked
			if c.claimReport(x) {
				c.OnFuncFailure(FuncFailure{Index: x.Index, Key: key, Cause: p, Stack: debug.Stack()})
			}
		}
	}()
	values, amount, ok := x.Func.Call(key, row)
	if !ok {
		return nil, nil
	}

	// Build the result: its kind, which is totalEntry for a sum and otherwise rowEntry, and then
	// the values as sortable columns. The capacity is only a guess. The limit excludes the kind.
	r = x.appendValues(append(make(result, 0, 24), byte(x.scannedKind())), values)
	if size := len(r) - 1; size > format.MaxComputedValues {
		return nil, fmt.Errorf("its values have %d bytes, the maximum is %d", size, format.MaxComputedValues)
	}
	if x.Func.IsSum {
		r = binary.BigEndian.AppendUint64(r, uint64(amount))
	}
	return r, nil
}

// claimReport reports whether the caller must pass a failure of x to c.OnFuncFailure. Only the
// first is passed, because a function may fail for millions of rows.
func (c *Catalog) claimReport(x *index) bool {
	return c.OnFuncFailure != nil && x.hasFailed.CompareAndSwap(false, true)
}

// computeForPut calls the functions of the table's computed indexes for a row that a handler
// writes. It returns their results, or a status error that refuses the row. A client therefore
// cannot store a row that would make the reads of an index fail.
func (c *Catalog) computeForPut(r Row) (rowResults, error) {
	indexes := c.computed[r.Table]

	// A deletion has a nil value, and no results.
	if len(indexes) == 0 || r.Value == nil {
		return nil, nil
	}

	results := make(rowResults, len(indexes))
	for i, x := range indexes {
		computed, err := c.compute(x, r.Key, r.Value)
		if err != nil {
			// Values that are too large are the fault of the request, but a panic is the service's.
			code := codes.InvalidArgument
			if errors.Is(err, errPanicked) {
				code = codes.Internal
			}
			return nil, status.Errorf(code, "understudy: the %v cannot include row %.200q: %v", x, r.Key, err)
		}
		results[i] = computed
	}
	return results, nil
}

// computeForStored returns the results of a row that is committed or restored. It cannot refuse the
// row, which another release may have accepted, so a failure becomes the row's result.
func (c *Catalog) computeForStored(r record) rowResults {
	// A deletion has no results, and neither has a row whose table has no computed index.
	if r.value == nil || !c.hasComputed(r.id) {
		return nil
	}

	table, key := r.id.split()
	indexes := c.computed[table]
	results := make(rowResults, len(indexes))
	for i, x := range indexes {
		computed, err := c.compute(x, key, r.value)
		if err != nil {
			// The row gets a marker in the index, which fails the scans that cover it
			// (checkFailures). compute has reported a panic, so this reports only values that are
			// too large.
			computed = result{byte(failureEntry)}
			if c.claimReport(x) {
				c.OnFuncFailure(FuncFailure{Index: x.Index, Key: key, Cause: err})
			}
		}
		results[i] = computed
	}
	return results
}

// computeForCommit returns the results of each record, or nil if none has any.
func (c *Catalog) computeForCommit(records []record) (all commitResults) {
	if len(c.computed) == 0 {
		return nil
	}
	for i, r := range records {
		if results := c.computeForStored(r); results != nil {
			// Allocate only now, so that a commit to other tables costs nothing.
			if all == nil {
				all = make(commitResults, len(records))
			}
			all[i] = results
		}
	}
	return all
}

// commitResults holds the results of each record of a commit. It may be nil if none has any.
type commitResults []rowResults

// at returns the results of record i.
func (all commitResults) at(i int) rowResults {
	if all == nil {
		return nil
	}
	return all[i]
}

// checkFailures returns a status error if the function of c's index has failed for a row that the
// scan covers. The scan would otherwise silently lack that row. The caller must hold tx.mu.
func (tx *Tx) checkFailures(c *cursor) error {
	// Scan the markers of failed rows. Their IDs have the scan's prefix with another kind, and then
	// the row's key. Use a copy of the cursor, so that c stays at its start. The copy covers the
	// whole prefix and ignores the scan's bounds, because a failed row has no values to compare.
	prefix := bytes.Clone(c.prefix)
	prefix[kindOffset] = byte(failureEntry)
	failures := *c
	failures.span = spanOf(prefix)

	// advance returns an empty ID at the end. covers is false for the rows of other shards.
	for r := tx.advance(&failures); r.id != ""; r = tx.advance(&failures) {
		if key := string(r.id[len(prefix):]); c.covers(key) {
			return status.Errorf(codes.Internal, "understudy: the function of the %v has failed for row %.200q; "+
				"correct the function, or replace or delete the row", c.index, key)
		}
	}
	return nil
}

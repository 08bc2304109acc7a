package tables

import (
	"bytes"
	"fmt"
	"math"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"
	"google.golang.org/protobuf/types/known/typepb"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/wire"
)

func emptyField() proto.Message { return new(typepb.Field) }

// fieldDB returns a DB whose table t has rows of type typepb.Field.
func fieldDB(t testing.TB, indexes ...*Index) *DB {
	t.Helper()
	db, err := indexedDB(emptyField(), indexes...)
	must(t, err)
	return db
}

func newComputed[K any](depth int, f func(*typepb.Field) (K, int64, bool)) *Index {
	call := func(_ string, encoded []byte) (any, int64, bool) {
		row := new(typepb.Field)
		if err := proto.Unmarshal(encoded, row); err != nil {
			panic(err)
		}
		return f(row)
	}
	return &Index{Table: "t", Depth: depth, Func: &Func{Type: reflect.TypeFor[K](), Call: call}}
}

func newSum[K any](depth int, f func(*typepb.Field) (K, int64, bool)) *Index {
	x := newComputed(depth, f)
	x.Func.IsSum = true
	return x
}

func numberByName(f *typepb.Field) (string, int64, bool) {
	return f.GetName(), int64(f.GetNumber()), true
}

func constant[K any](values K) func(*typepb.Field) (K, int64, bool) {
	return func(*typepb.Field) (K, int64, bool) { return values, 1, true }
}

func putField(t testing.TB, db *DB, key string, row *typepb.Field) {
	tx := db.Begin(wire.Protocol, nil)
	tx.Put("t", key, row)
	must(t, tx.Err())
	must(t, db.Apply(tx.TakeWrites()))
}

func checkNothingRemains(t *testing.T, db *DB) {
	t.Helper()
	db.DeleteSlots(slot.All())
	if db.Footprint() != 0 || db.live.entries.Len() != 0 {
		t.Fatalf("%d bytes and %d entries remain without rows", db.Footprint(), db.live.entries.Len())
	}
}

func checkError(t *testing.T, err error, code codes.Code, part string) {
	t.Helper()
	if status.Code(err) != code || !strings.Contains(err.Error(), part) {
		t.Errorf("got %v, want %v with %q", err, code, part)
	}
}

func TestRandomFuncLeavesNoStaleEntry(t *testing.T) {
	t.Parallel()
	r := rand.New(rand.NewPCG(1, 1))
	mayPanic := true
	random := func(*typepb.Field) (int, int64, bool) {
		if mayPanic && r.IntN(10) == 0 {
			panic("bad luck")
		}
		return r.IntN(5), r.Int64N(100), !mayPanic || r.IntN(10) > 0
	}
	index := newComputed(0, random)
	sum := newSum(0, random)
	db := fieldDB(t, index, sum)

	for range 2000 {
		tx := db.Begin(wire.Protocol, nil)
		tx.Put("t", fmt.Sprint(r.IntN(50)), emptyField())
		tx.Delete("t", fmt.Sprint(r.IntN(50)))
		must(t, db.Apply(tx.TakeWrites()))
	}
	must(t, db.Restore(bytes.NewReader(encode(t, db))))

	// Once each row has a result, it must be counted exactly once.
	mayPanic = false
	for key := range 50 {
		putField(t, db, fmt.Sprint(key), new(typepb.Field))
	}
	tx := db.BeginRead(nil)
	counted := 0
	for _, total := range tx.Totals(Query{Table: "t", Index: sum}) {
		counted += int(total.Count)
	}
	if listed := len(keysOf(tx, Query{Table: "t", Index: index})); listed != 50 || counted != 50 {
		t.Errorf("50 rows have %d entries and a count of %d: %v", listed, counted, tx.Err())
	}
	checkNothingRemains(t, db)
}

func TestFuncRunsOncePerValueAndUnderNoMutex(t *testing.T) {
	t.Parallel()
	var db *DB
	var tx *Tx
	calls := 0
	x := newSum(0, func(*typepb.Field) (int, int64, bool) {
		calls++
		for _, mu := range []*sync.Mutex{&db.mu, &db.viewMu, &tx.mu} {
			if !mu.TryLock() {
				t.Error("the function runs under a mutex")
				continue
			}
			mu.Unlock()
		}
		return 0, 0, true
	})
	db = fieldDB(t, x)

	for range 2 {
		tx = db.Begin(wire.Protocol, nil)
		tx.Put("t", "a", emptyField())
		readAll(t, tx, Query{Table: "t", Index: x}, 1)
		must(t, db.Apply(tx.TakeWrites()))
	}
	must(t, db.Restore(bytes.NewReader(encode(t, db))))
	checkNothingRemains(t, db)
	if calls != 5 {
		t.Errorf("two puts, two commits and a restore have made %d calls", calls)
	}
}

func TestPutIsRefusedIfTheFuncFails(t *testing.T) {
	t.Parallel()
	db := fieldDB(t, newComputed(0, modelFunc))
	put := func(row *typepb.Field) error {
		tx := db.Begin(wire.Protocol, nil)
		tx.Put("t", "a", row)
		return tx.Err()
	}

	const longest = format.MaxComputedValues - 2 - 8 // less the end of the text, and the bool
	must(t, put(&typepb.Field{Name: strings.Repeat("n", longest)}))
	checkError(t, put(&typepb.Field{Name: strings.Repeat("n", longest+1)}), codes.InvalidArgument, "1025 bytes")
	checkError(t, put(&typepb.Field{Number: poison}), codes.Internal, `row "a": its function has panicked`)
}

func TestFailureForStoredRowsIsNamedAndReportedOnce(t *testing.T) {
	t.Parallel()
	other := fieldDB(t)
	putField(t, other, "a/1", &typepb.Field{Number: poison})
	putField(t, other, "a/2", &typepb.Field{Name: strings.Repeat("n", 2000)})
	putField(t, other, "b/1", new(typepb.Field))

	x := newComputed(1, modelFunc)
	db := fieldDB(t, x)
	var reports []FuncFailure
	db.catalog.OnFuncFailure = func(f FuncFailure) { reports = append(reports, f) }
	must(t, db.Restore(bytes.NewReader(encode(t, other))))
	read := func(key string) error {
		tx := db.BeginRead(nil)
		keysOf(tx, Query{Table: "t", Index: x, Key: key})
		return tx.Err()
	}

	must(t, read("b"))
	for _, key := range []string{"a/1", "a/2"} {
		checkError(t, read("a"), codes.Internal, key)
		putField(t, db, key, new(typepb.Field))
	}
	must(t, read("a"))
	if len(reports) != 1 || reports[0].Key != "a/1" || !bytes.Contains(reports[0].Stack, []byte("modelFunc")) {
		t.Errorf("got the reports %q, want one with the function's stack", reports)
	}
}

// checkOrder checks that a sum lists groups with the given ascending values in their order, decodes
// them, and finds each.
func checkOrder[K any](t *testing.T, ascending ...K) {
	t.Helper()
	x := newSum(0, func(f *typepb.Field) (K, int64, bool) { return ascending[f.GetNumber()], 1, true })
	db := fieldDB(t, x)
	var want []string
	for i, values := range ascending {
		putField(t, db, fmt.Sprint(i), &typepb.Field{Number: int32(i)})
		want = append(want, fmt.Sprint(values, Total{1, 1}))
	}

	tx := db.BeginRead(nil)
	if got := readAll(t, tx, Query{Table: "t", Index: x}, 0); !slices.Equal(got, want) {
		t.Errorf("%v: got %q, want %q", x, got, want)
	}
	for i, values := range ascending {
		got := readAll(t, tx, Query{Table: "t", Index: x, Equal: Values(values)}, 0)
		if !slices.Equal(got, want[i:i+1]) {
			t.Errorf("%v: got %q, want %q", x, got, want[i])
		}
	}
}

func TestComputedValuesSortAndDecode(t *testing.T) {
	t.Parallel()
	type mixed struct {
		Text  string  `sort:"desc"`
		Ratio float64 `sort:"desc"`
		At    time.Time
	}
	epoch := time.Unix(0, 0).UTC()

	checkOrder(t, struct{}{})
	checkOrder(t, false, true)
	checkOrder[int8](t, math.MinInt8, -1, 0, math.MaxInt8)
	checkOrder[uint64](t, 0, 1, math.MaxUint64)
	checkOrder(t, math.NaN(), math.Inf(-1), -2, 0, 0.1, math.Inf(1))
	checkOrder[float32](t, -0.1, 0, 0.1)
	checkOrder(t, "", "\x00", "\x00\x01", "\x00\xff", "a", "a\x00", "\xff")
	checkOrder(t, []byte{}, []byte{0}, []byte{0, 1}, []byte{255})
	checkOrder(t, [2]byte{}, [2]byte{0, 1}, [2]byte{1, 0})
	checkOrder(t, -time.Second, 0, time.Hour)
	checkOrder(t, typepb.Field_TYPE_UNKNOWN, typepb.Field_TYPE_BOOL)
	checkOrder(t, time.Time{}, epoch.Add(-1), epoch, epoch.AddDate(20_000, 0, 0))
	checkOrder(t, mixed{"b", 1, epoch}, mixed{"a\x00", 2, epoch}, mixed{"a", 2, epoch}, mixed{"a", 2, epoch.Add(1)},
		mixed{"a", -1, epoch})
}

func TestUnsuitableValuesAreRefused(t *testing.T) {
	t.Parallel()
	type private struct{ name string }
	type nested struct{ Inner struct{ N int } }
	type misspelled struct {
		N int `sort:"descending"`
	}
	for want, x := range map[string]*Index{
		"field name is not exported":    newComputed(0, constant(private{"n"})),
		"field Inner: type struct":      newComputed(0, constant(nested{})),
		`sort tag "descending"`:         newComputed(0, constant(misspelled{})),
		"*timestamppb.Timestamp is not": newComputed(0, constant(new(timestamppb.Timestamp))),
		"interface {} is not":           newSum(0, constant[any](1)),
		"[]string is not":               newSum(0, constant([]string{})),
	} {
		if _, err := indexedDB(emptyField(), x); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %q", err, want)
		}
	}
}

func TestBoundsMustSuitTheValues(t *testing.T) {
	t.Parallel()
	x := newSum(0, constant(typepb.Field_TYPE_BOOL))
	db := fieldDB(t, x)
	for want, equal := range map[string][]any{
		"typepb.Field_Cardinality":        {typepb.Field_CARDINALITY_REQUIRED},
		"2 values for groups of 1 fields": {typepb.Field_TYPE_BOOL, "a"},
	} {
		tx := db.BeginRead(nil)
		for range tx.Totals(Query{Table: "t", Index: x, Equal: equal}) {
		}
		checkError(t, tx.Err(), codes.InvalidArgument, want)
	}
}

func TestWatchNoticesARowThatAMoveCancelsInTheTotal(t *testing.T) {
	t.Parallel()
	q := Query{Table: "t", Index: newSum(0, numberByName)}
	db := fieldDB(t, q.Index)
	putField(t, db, "moved", &typepb.Field{Number: 5})
	reader := db.BeginIn(wire.Protocol, nil, shareOf("owned"))
	reader.Record()
	readAll(t, reader, q, 0)
	w := db.Watch(reader.TakeReads(), nil, func(int) {})

	putField(t, db, "owned", &typepb.Field{Number: 5})
	db.DeleteSlots(&shareOf("moved").Set)
	if !w.IsStale() {
		t.Error("the watch has missed the new row")
	}
}

func TestShardSubtractsOnlyTheSlotsThatAreMoving(t *testing.T) {
	t.Parallel()
	db := fieldDB(t, newSum(0, numberByName))
	for _, root := range []string{"a", "b", "c"} {
		putField(t, db, root, new(typepb.Field))
	}
	snapshot := db.BeginRead(nil)

	db.DeleteSlots(&shareOf("c").Set)
	if *db.live.summed != shareOf("a", "b").Set || *snapshot.view.summed != shareOf("a", "b", "c").Set {
		t.Errorf("%d slots have totals, and %d in a snapshot", db.live.summed.Len(), snapshot.view.summed.Len())
	}
}

func TestSumIsExactAgainOnceItFits(t *testing.T) {
	t.Parallel()
	q := Query{Table: "t", Index: newSum(0, func(f *typepb.Field) (struct{}, int64, bool) {
		return struct{}{}, int64(f.GetNumber()) * math.MaxInt64, true
	})}
	db := fieldDB(t, q.Index)
	for i, want := range []string{"{} {1 9223372036854775807}", "OutOfRange", "OutOfRange", "OutOfRange",
		"{} {5 9223372036854775807}"} {
		putField(t, db, fmt.Sprint(i), &typepb.Field{Number: []int32{1, 1, 1, -1, -1}[i]})
		if got := readAll(t, db.BeginRead(nil), q, 0); !slices.Equal(got, []string{want}) {
			t.Errorf("after %d rows: got %q, want %q", i+1, got, want)
		}
	}
}

func TestComputedGrowthIsExactAndItsBoundNeedsNoFunc(t *testing.T) {
	t.Parallel()
	partial := func(f *typepb.Field) (string, int64, bool) { return f.GetName(), 1, f.GetNumber() > 0 }
	numeric := func(f *typepb.Field) (int32, int64, bool) { return f.GetNumber(), 1, f.GetName() != "" }
	names := []string{"", "n", strings.Repeat("n", format.MaxComputedValues-2)}

	for _, x := range []*Index{newComputed(0, partial), newComputed(1, partial), newComputed(1, numeric),
		newSum(0, partial), newSum(1, partial), newSum(0, numeric), newSum(1, numeric)} {
		r := rand.New(rand.NewPCG(1, 1))
		db := fieldDB(t, x)
		plain := fieldDB(t)
		layouts := db.catalog.IndexLayouts()
		for range 300 {
			with := db.Begin(wire.Protocol, nil)
			without := plain.Begin(wire.Protocol, nil)
			without.Growth(layouts) // this one measures each write as it is made
			for range 1 + r.IntN(4) {
				key := fmt.Sprint(r.IntN(2), "/", r.IntN(3))
				if r.IntN(4) == 0 {
					with.Delete("t", key)
					without.Delete("t", key)
					continue
				}
				row := &typepb.Field{Name: names[r.IntN(len(names))], Number: r.Int32N(3)}
				with.Put("t", key, row)
				without.Put("t", key, row)
			}

			rows := with.Growth(layouts)
			bound := with.MaxComputedGrowth(layouts)
			computed := with.ComputedGrowth()
			if without.Growth(layouts) != rows || without.MaxComputedGrowth(layouts) != bound {
				t.Fatalf("%v: a replica without the function measures other values than %d and %d", x, rows, bound)
			}
			if computed > bound || rows+bound > with.MaxGrowth(layouts) {
				t.Fatalf("%v: %d exceeds its bound %d, or %d+%[3]d exceeds MaxGrowth", x, computed, bound, rows)
			}

			must(t, plain.Apply(without.TakeWrites()))
			if growth, err := db.Commit(with.TakeWrites(), 0); err != nil || growth != rows+computed {
				t.Fatalf("%v: the growth is %d, want %d+%d: %v", x, growth, rows, computed, err)
			}
		}
	}
}

func TestSecondFuncOfOneShapeIsAnAdditionalIndex(t *testing.T) {
	t.Parallel()
	first := newSum(0, numberByName)
	older := fieldDB(t, first).catalog
	newer := fieldDB(t, first, newSum(0, constant("x"))).catalog
	if additional := newer.IndexesExcept(older.IndexIDs()); len(additional) != 1 {
		t.Errorf("the additional indexes are %v", additional)
	}
}

// BenchmarkComputedWrite replaces rows with values that move their entries, or change their groups.
func BenchmarkComputedWrite(b *testing.B) {
	const rows = 200_000
	byNumber := func(f *typepb.Field) (int32, int64, bool) { return f.GetNumber(), 0, true }
	byDigit := func(f *typepb.Field) (int32, int64, bool) { return f.GetNumber() % 10, int64(f.GetNumber()), true }
	for _, x := range []*Index{{Table: "t", Depth: 1, Fields: []string{"number"}}, newComputed(1, byNumber),
		newSum(1, byDigit), newSum(0, byDigit)} {
		b.Run(fmt.Sprint(x, ",depth=", x.Depth), func(b *testing.B) {
			r := rand.New(rand.NewPCG(1, 1))
			db := fieldDB(b, x)
			put := func(i int) { putField(b, db, Key(i/1000, i), &typepb.Field{Number: r.Int32N(1000)}) }
			for i := range rows {
				put(i)
			}
			b.ReportAllocs()
			for b.Loop() {
				put(r.IntN(rows))
			}
		})
	}
}

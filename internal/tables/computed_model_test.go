package tables

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"math"
	"math/big"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/typepb"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// modelValues are the values that modelFunc returns.
type modelValues struct {
	Name  string `sort:"desc"`
	IsOdd bool
}

// modelAmounts has the amount of each Number. Some sums of the last two overflow.
var modelAmounts = []int64{0, 1, -1, 5, -5, math.MaxInt64, math.MinInt64}

// poison is a Number for which modelFunc panics.
const poison = 99

func modelFunc(f *typepb.Field) (modelValues, int64, bool) {
	values := modelValues{strings.ToLower(f.GetName()), f.GetNumber()%2 == 1}
	return values, modelAmounts[f.GetNumber()], !f.GetPacked()
}

// bruteForce returns what readAll must return for q, if the table has the given rows.
func bruteForce(rows model, q Query, owned *slot.Share) []string {
	rows = maps.Clone(rows)
	maps.DeleteFunc(rows, func(key string, _ *typepb.Field) bool {
		isBelow := q.Key == "" || strings.HasPrefix(key, q.Key+"/")
		return !isBelow || !(Row{Key: key}).IsIn(owned)
	})
	if q.Index == nil || q.Index.Func == nil {
		return describeRows(rows, rows.keys(q))
	}

	groups := map[modelValues][]string{}
	for _, key := range slices.Sorted(maps.Keys(rows)) {
		if rows[key].GetNumber() == poison {
			return []string{codes.Internal.String()}
		}
		values, _, ok := modelFunc(rows[key])
		isEqual := q.Equal == nil || values.Name == q.Equal[0]
		isAfter := q.After == nil || values.Name < q.After[0].(string)
		if ok && isEqual && isAfter {
			groups[values] = append(groups[values], key)
		}
	}

	var lines []string
	for _, group := range slices.SortedFunc(maps.Keys(groups), compareModelValues) {
		if !q.Index.isSum() {
			lines = append(lines, describeRows(rows, groups[group])...)
			continue
		}
		sum := new(big.Int)
		for _, key := range groups[group] {
			sum.Add(sum, big.NewInt(modelAmounts[rows[key].GetNumber()]))
		}
		if !sum.IsInt64() {
			return []string{codes.OutOfRange.String()}
		}
		lines = append(lines, fmt.Sprint(group, Total{int64(len(groups[group])), sum.Int64()}))
	}
	if q.Reverse {
		slices.Reverse(lines)
	}
	return lines
}

func compareModelValues(a, b modelValues) int {
	return cmp.Or(cmp.Compare(b.Name, a.Name), cmp.Compare(fmt.Sprint(a.IsOdd), fmt.Sprint(b.IsOdd)))
}

func describeRows(rows model, keys []string) (lines []string) {
	for _, key := range keys {
		lines = append(lines, describeRow(rows[key]))
	}
	return lines
}

func describeRow(f *typepb.Field) string {
	return fmt.Sprintf("%s %q %d %v", f.GetJsonName(), f.GetName(), f.GetNumber(), f.GetPacked())
}

// readAll reads the groups of a sum, or all pages of other rows. If that fails, it returns the
// code, and lets the transaction continue.
func readAll(t *testing.T, tx *Tx, q Query, pageSize int) (lines []string) {
	if q.Index != nil && q.Index.isSum() {
		for group, total := range tx.Totals(q) {
			lines = append(lines, fmt.Sprint(group, total))
		}
	} else {
		lines = readPages(t, tx, q, pageSize)
	}

	if err := tx.err; err != nil {
		tx.err = nil
		return []string{status.Code(err).String()}
	}
	return lines
}

func readPages(t *testing.T, tx *Tx, q Query, size int) (lines []string) {
	req := PageRequest{Size: size}
	for {
		rows, next := tx.Page(q, req, emptyField)
		isShort := next != "" && len(rows) < size
		isNeedless := req.Token != "" && len(rows) == 0
		if isShort || isNeedless || len(rows) > size {
			t.Fatalf("a page of size %d has %d rows, between the tokens %q and %q", size, len(rows), req.Token, next)
		}

		for _, row := range rows {
			lines = append(lines, describeRow(row.(*typepb.Field)))
		}
		if next == "" {
			return lines
		}
		req.Token = next
	}
}

func isFailure(lines []string) bool {
	failures := []string{codes.Internal.String(), codes.OutOfRange.String()}
	return len(lines) == 1 && slices.Contains(failures, lines[0])
}

// A computedWorld has a DB with every kind of index, and its rows in a map. The roots "a" and "b"
// belong to the group. If that is a shard, the root "c" moves in and out.
type computedWorld struct {
	*testing.T
	*rand.Rand
	indexes [2][]*Index // by depth; nil stands for the table itself
	names   []string
	numbers int32

	db    *DB
	plain *DB // of a release without indexes, which receives the same writes
	rows  model

	watch    *Watch
	reads    *Reads
	watched  Query
	initial  []string       // what the watch's reader has seen
	outcomes map[string]int // counts the reads, by their failure
}

func newComputedWorld(t *testing.T, seed uint64, outcomes map[string]int) *computedWorld {
	w := &computedWorld{T: t, Rand: rand.New(rand.NewPCG(seed, 0)), rows: model{}, outcomes: outcomes}
	w.names = []string{"a", "A", "", "a\x00", "ab"}[:1+w.IntN(5)]
	w.numbers = 2 + w.Int32N(int32(len(modelAmounts))-1)

	var declared []*Index
	for depth := range w.indexes {
		own := []*Index{newSum(depth, modelFunc), newComputed(depth, modelFunc),
			{Table: "t", Depth: depth, Fields: []string{"name", "-number"}}}
		declared = append(declared, own...)
		w.indexes[depth] = append(own, own[0], nil) // sums are drawn twice as often
	}
	w.db = fieldDB(t, declared...)
	w.plain = fieldDB(t)
	if seed%2 == 0 {
		w.db.SetOwned(shareOf("a", "b"))
	}
	return w
}

func shareOf(roots ...string) *slot.Share {
	share := new(slot.Share)
	for _, root := range roots {
		share.Add(slot.Of(root))
	}
	return share
}

func (w *computedWorld) pick(from ...string) string { return from[w.IntN(len(from))] }

// drawQuery returns a query that a call with the given key may use. The empty key covers all.
func (w *computedWorld) drawQuery(key string) Query {
	if key == "" {
		key = w.pick("", "", "a", "b")
	}
	candidates := w.indexes[segments(key)]
	q := Query{Table: "t", Key: key, Index: candidates[w.IntN(len(candidates))], Reverse: w.IntN(2) == 0}

	switch bound := []any{strings.ToLower(w.pick(w.names...))}; {
	case q.Index == nil:
	case w.IntN(3) == 0:
		q.Equal = bound
	case w.IntN(4) == 0:
		q.After = bound
	}
	return q
}

func (w *computedWorld) check(what string, tx *Tx, rows model, q Query) {
	got := readAll(w.T, tx, q, 1+w.IntN(4))
	want := bruteForce(rows, q, tx.Owned())
	if !slices.Equal(got, want) {
		w.Fatalf("%s: %+v: got %q, want %q", what, q, got, want)
	}
	if isFailure(want) {
		w.outcomes[want[0]]++
	} else if len(want) > 0 {
		w.outcomes[codes.OK.String()]++
	}
}

// write puts or deletes a row below root, in tx and in each of the models.
func (w *computedWorld) write(tx *Tx, root string, mayPoison bool, models ...model) {
	key := root + w.pick("", "/1", "/2", "/3", "/1/x")
	if w.IntN(3) == 0 {
		tx.Delete("t", key)
		for _, m := range models {
			delete(m, key)
		}
		return
	}

	row := &typepb.Field{JsonName: key, Name: w.pick(w.names...), Number: w.Int32N(w.numbers), Packed: w.IntN(6) == 0}
	if mayPoison && w.IntN(15) == 0 {
		row.Number = poison
	}
	tx.Put("t", key, row)
	for _, m := range models {
		m[key] = row
	}
}

func (w *computedWorld) commit(tx *Tx) {
	must(w, tx.Err())
	writes := tx.TakeWrites()
	must(w, w.db.Apply(writes))
	must(w, w.plain.Apply(writes))
}

// commitFromOtherRelease commits a write that the functions have not checked. It also stands for
// the data that a move brings.
func (w *computedWorld) commitFromOtherRelease(root string, models ...model) {
	tx := w.plain.Begin(wire.Protocol, nil)
	w.write(tx, root, true, append(models, w.rows)...)
	w.commit(tx)
}

// moveRows adds rows to the root "c" or deletes them all, unless the group owns it.
func (w *computedWorld) moveRows(models ...model) {
	if (Row{Key: "c"}).IsIn(w.db.Owned()) {
		return
	}
	if w.IntN(4) > 0 {
		w.commitFromOtherRelease("c", models...)
		return
	}

	w.db.DeleteSlots(&shareOf("c").Set)
	w.plain.DeleteSlots(&shareOf("c").Set)
	for _, m := range append(models, w.rows) {
		maps.DeleteFunc(m, func(key string, _ *typepb.Field) bool { return slot.Root(key) == "c" })
	}
}

// call runs a transaction that reads its own writes, while others commit. It may fail in the end.
func (w *computedWorld) call() {
	key := w.pick("", "", "a")
	tx := w.db.BeginIn(wire.Protocol, nil, w.db.Owned())
	if key != "" {
		tx = w.db.Begin(wire.Protocol, []string{key})
	}

	own := maps.Clone(w.rows)
	for range w.IntN(8) {
		w.write(tx, cmp.Or(key, w.pick("a", "b")), false, own)
		if key != "" && w.IntN(3) == 0 {
			w.commitFromOtherRelease("b", own)
		}
		if w.IntN(3) == 0 {
			w.moveRows(own)
		}
		if w.IntN(2) == 0 {
			w.check("own writes", tx, own, w.drawQuery(key))
		}
	}

	if fails := w.IntN(4) == 0; !fails {
		w.commit(tx)
		w.rows = own
	}
}

// changeOwner lets a shard gain or lose the root "c".
func (w *computedWorld) changeOwner() {
	switch owned := w.db.Owned(); {
	case owned == nil:
	case owned.Has(slot.Of("c")):
		w.db.SetOwned(shareOf("a", "b"))
	default:
		w.db.SetOwned(shareOf("a", "b", "c"))
	}
}

// restore replaces the DB with one that has loaded a checkpoint of the other release. As on a
// replica with a waiting stream, the watch continues.
func (w *computedWorld) restore() {
	checkpoint := encode(w, w.plain)
	if !bytes.Equal(checkpoint, encode(w, w.db)) {
		w.Fatal("the releases have different checkpoints")
	}
	restored := New(w.db.catalog)
	restored.SetOwned(w.db.Owned())
	must(w, restored.Restore(bytes.NewReader(checkpoint)))

	measured, err := w.db.catalog.Measure(bytes.NewReader(checkpoint))
	must(w, err)
	if want := w.db.Footprint(); restored.Footprint() != want || measured != want {
		w.Fatalf("the footprint is %d, but %d if restored and %d if measured", want, restored.Footprint(), measured)
	}
	if !slices.Equal(restored.Footprints(), w.db.Footprints()) {
		w.Fatal("the slots have other footprints after a restore")
	}

	_, resume, err := restored.Rewind(w.watch.Undo())
	must(w, err)
	w.watch.Stop()
	w.watch = restored.Watch(w.reads, nil, func(int) {})
	resume(w.watch)
	w.db = restored
}

// beginWatched returns a transaction with the slots of the watch's reader.
func (w *computedWorld) beginWatched(db *DB) *Tx {
	if w.db.Owned() == nil {
		return db.Begin(wire.Protocol, nil)
	}
	return db.BeginIn(wire.Protocol, nil, shareOf("a", "b"))
}

func (w *computedWorld) startWatch() {
	w.watched = w.drawQuery("")
	tx := w.beginWatched(w.db)
	tx.Record()
	w.initial = readAll(w.T, tx, w.watched, 10)
	w.reads = tx.TakeReads()
	w.watch.Stop()
	w.watch = w.db.Watch(w.reads, nil, func(int) {})
}

func (w *computedWorld) checkWatch() {
	if isFailure(w.initial) { // such a call does not wait
		w.startWatch()
		return
	}

	now := readAll(w.T, w.beginWatched(w.db), w.watched, 10)
	if !slices.Equal(now, w.initial) && !w.watch.IsStale() {
		w.Fatalf("%+v: the watch has missed that %q became %q", w.watched, w.initial, now)
	}

	past, _, err := w.db.Rewind(w.watch.Undo())
	must(w, err)
	if got := readAll(w.T, w.beginWatched(past), w.watched, 10); !slices.Equal(got, w.initial) {
		w.Fatalf("%+v: got %q after Rewind, want %q", w.watched, got, w.initial)
	}
}

// step makes one change, during a live read and while a snapshot is open.
func (w *computedWorld) step() {
	before := maps.Clone(w.rows)
	snapshot := w.db.BeginRead(nil)
	defer snapshot.End()

	live := w.db.BeginLongRead(nil, allowance(math.MaxInt))
	defer live.End()
	listener := NewListener(live)
	defer listener.Stop()
	followed := w.drawQuery("")
	listener.Record()
	w.check("live read", live, before, followed)
	listensFirst := w.IntN(2) == 0
	if listensFirst {
		listener.Listen()
	}

	switch w.IntN(8) {
	case 0:
		w.changeOwner()
	case 1:
		w.moveRows()
	case 2:
		w.commitFromOtherRelease(w.pick("a", "b", "c"))
	default:
		w.call()
	}

	if !listensFirst {
		listener.Listen()
	}
	synctest.Wait()
	was := bruteForce(before, followed, live.Owned())
	is := bruteForce(w.rows, followed, w.db.Owned())
	if !isFailure(was) && !slices.Equal(was, is) && len(listener.Changed()) == 0 {
		w.Fatalf("%+v: the live read has missed that %q became %q", followed, was, is)
	}

	w.check("snapshot", snapshot, before, w.drawQuery(""))
	current := w.db.BeginRead(nil)
	defer current.End()
	w.check("committed", current, w.rows, w.drawQuery(""))
}

func TestComputedIndexesSumsAndPagesMatchBruteForce(t *testing.T) {
	t.Parallel()
	outcomes := map[string]int{}
	for seed := range uint64(150) {
		synctest.Test(t, func(t *testing.T) {
			defer func() {
				if t.Failed() {
					t.Log("seed", seed)
				}
			}()

			w := newComputedWorld(t, seed, outcomes)
			for range 8 {
				w.commitFromOtherRelease(w.pick("a", "b", "c"))
			}
			w.startWatch()
			for range 30 {
				w.step()
				w.checkWatch()
				if w.IntN(8) == 0 {
					w.restore()
				}
			}
			checkNothingRemains(t, w.db)
		})
	}

	for _, code := range []codes.Code{codes.OK, codes.Internal, codes.OutOfRange} {
		if outcomes[code.String()] < 50 {
			t.Errorf("too few reads have ended with %v: %v", code, outcomes)
		}
	}
}

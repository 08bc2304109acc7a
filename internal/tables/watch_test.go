package tables

import (
	"fmt"
	"math/rand/v2"
	"testing"

	"google.golang.org/protobuf/types/known/typepb"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// randomReader returns a function that makes some reads, and returns what they have found.
func randomReader(r *rand.Rand, x *Index, key func() string, reads int) func(*Tx) string {
	var steps []func(*Tx) string
	for range reads {
		row := key()
		limit := 1 + r.IntN(3)
		q := Query{Table: "t", Key: row[:1], Reverse: r.IntN(2) == 0}
		switch r.IntN(3) {
		case 0:
			steps = append(steps, func(tx *Tx) string {
				value := new(typepb.Field)
				return fmt.Sprint(tx.Get("t", row, value), value.GetNumber(), value.GetPacked())
			})
			continue
		case 1:
			q.Index, q.Equal = x, []any{r.Int32N(3)}
		default:
			q.After = []any{row}
		}
		steps = append(steps, func(tx *Tx) (found string) {
			n := 0
			for key, value := range tx.Rows(q) {
				found = fmt.Sprint(found, key, value)
				n++
				if n == limit {
					break
				}
			}
			return found
		})
	}
	return func(tx *Tx) (found string) {
		for _, step := range steps {
			found += step(tx) + ";"
		}
		return found
	}
}

// The test repeats the reads to compare. Only reads that exceed format.MaxSpans may give a
// false positive.
func TestWatchIsStaleWhileItsReadsWouldDiffer(t *testing.T) {
	t.Parallel()
	for seed := range uint64(200) {
		r := rand.New(rand.NewPCG(seed, 0))
		x := &Index{Table: "t", Depth: 1, Fields: []string{"number"}}
		db, err := indexedDB(new(typepb.Field), x)
		if err != nil {
			t.Fatal(err)
		}
		keys := 4
		reads := 1 + r.IntN(3)
		isExact := seed%100 > 0
		if !isExact {
			keys = 1000
			reads = 5 * format.MaxSpans
		}
		key := func() string { return fmt.Sprintf("%c/%d", 'a'+r.IntN(2), r.IntN(keys)) }
		write := func() {
			tx := db.Begin(wire.Protocol, nil)
			tx.Delete("t", key())
			if r.IntN(3) > 0 {
				tx.Put("t", key(), &typepb.Field{Number: r.Int32N(3), Packed: r.IntN(4) == 0})
			}
			if err := db.Apply(tx.TakeWrites()); err != nil {
				t.Fatal(err)
			}
		}
		for range keys {
			write()
		}
		read := randomReader(r, x, key, reads)
		record := func(tx *Tx) (string, *Reads) {
			tx.Record()
			return read(tx), tx.TakeReads()
		}
		initial, recorded := record(db.Begin(wire.Protocol, nil))
		if len(recorded.spans) > format.MaxSpans+1 {
			t.Fatalf("seed %d: %d spans", seed, len(recorded.spans))
		}
		notices := 0
		w := db.Watch(recorded, nil, func(int) { notices++ })
		for range 20 {
			previous, snapshot := record(db.BeginRead(nil))
			before := notices
			write()
			now := read(db.Begin(wire.Protocol, nil))
			if got := w.IsStale(); now != initial && !got || isExact && now == initial && got {
				t.Fatalf("seed %d: IsStale = %v after %q became %q", seed, got, initial, now)
			}
			if got := db.IsOutdated(snapshot); now != previous && !got || isExact && now == previous && got {
				t.Fatalf("seed %d: IsOutdated = %v after %q became %q", seed, got, previous, now)
			}
			if (previous == initial) != (now == initial) && notices == before {
				t.Fatalf("seed %d: no notice after %q became %q", seed, previous, now)
			}
			past, resume, err := db.Rewind(w.Undo())
			if got := read(past.Begin(wire.Protocol, nil)); got != initial || err != nil {
				t.Fatalf("seed %d: read %q, %v after Rewind; want %q", seed, got, err, initial)
			}
			if r.IntN(4) == 0 { // as on a replica that restores a checkpoint
				w.Stop()
				w = db.Watch(recorded, nil, func(int) { notices++ })
				resume(w)
			}
		}
		w.Stop()
		if len(db.watches.byPrefix)+len(db.watches.lengths) > 0 {
			t.Fatalf("seed %d: Stop has left %+v", seed, db.watches)
		}
	}
}

// A row that moves within an index loses one entry before it gains another. Between the two, the
// watched entries are as they were at the start.
func TestRewindRemovesANewRowThatHasMoved(t *testing.T) {
	t.Parallel()
	q := Query{Table: "t", Index: &Index{Table: "t", Fields: []string{"number"}}}
	db, err := indexedDB(new(typepb.Field), q.Index)
	must(t, err)
	reader := db.Begin(wire.Protocol, nil)
	reader.Record()
	keysOf(reader, q)
	w := db.Watch(reader.TakeReads(), nil, func(int) {})

	for number := range int32(2) {
		tx := db.Begin(wire.Protocol, nil)
		tx.Put("t", "a", &typepb.Field{Number: number})
		must(t, db.Apply(tx.TakeWrites()))
	}

	past, _, err := db.Rewind(w.Undo())
	must(t, err)
	if keys := keysOf(past.Begin(wire.Protocol, nil), q); len(keys) > 0 {
		t.Errorf("the rewound index has the rows %q, but the reader has seen none", keys)
	}
}

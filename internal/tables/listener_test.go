package tables

import (
	"fmt"
	"math"
	"math/rand/v2"
	"testing"
	"testing/synctest"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/typepb"

	"github.com/understudy-rpc/understudy/internal/slot"
	"github.com/understudy-rpc/understudy/internal/wire"
)

// isWoken reports whether l has been woken, once the DB's goroutine has finished.
func isWoken(l *Listener) bool {
	synctest.Wait()
	return len(l.Changed()) > 0
}

func wantNoListeners(t *testing.T, db *DB) {
	t.Helper()
	if all := &db.listeners; len(all.byPrefix)+len(all.lengths)+len(all.changed)+len(db.pins) > 0 || all.waking {
		t.Errorf("the DB has %d prefixes, %d changes and %d pins", len(all.byPrefix), len(all.changed), len(db.pins))
	}
}

// The test repeats the reads to compare. The write comes before or after Listen.
func TestListenersWakeExactlyIfTheirReadsWouldDiffer(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		r := rand.New(rand.NewPCG(1, 0))
		x := &Index{Table: "t", Depth: 1, Fields: []string{"number"}}
		db, err := indexedDB(new(typepb.Field), x)
		must(t, err)
		key := func() string { return fmt.Sprintf("%c/%d", 'a'+r.IntN(2), r.IntN(4)) }
		type reader struct {
			*Listener
			read  func(*Tx) string
			found string
		}
		readers := make([]reader, 8)
		for i := range readers {
			readers[i].Listener = NewListener(db.BeginLongRead(nil, allowance(math.MaxInt)))
		}
		for step := range 500 {
			for i := range readers {
				l := &readers[i]
				l.read = randomReader(r, x, key, r.IntN(3))
				db.Refresh(l.tx)
				l.Record()
				l.found = l.read(l.tx)
			}
			listen := func(readers []reader) {
				for _, l := range readers {
					l.Listen()
					l.tx.Suspend()
				}
			}
			early := r.IntN(len(readers))
			listen(readers[:early])
			tx := db.Begin(wire.Protocol, nil)
			if r.IntN(3) == 0 {
				tx.Delete("t", key())
			} else {
				tx.Put("t", key(), &typepb.Field{Number: r.Int32N(3), Packed: r.IntN(4) == 0})
			}
			must(t, db.Apply(tx.TakeWrites()))
			listen(readers[early:])
			for i, l := range readers {
				woken := isWoken(l.Listener)
				if now := l.read(db.Begin(wire.Protocol, nil)); woken != (now != l.found) {
					t.Fatalf("step %d: reader %d woke: %v, after %q became %q", step, i, woken, l.found, now)
				}
			}
		}
		for _, l := range readers {
			l.Stop()
			l.tx.End()
		}
		wantNoListeners(t, db)
	})
}

func TestAllListenersWakeIfSlotsOrTooManyRowsChange(t *testing.T) {
	t.Parallel()
	for _, rows := range []int{0, maxChangedIDs, maxChangedIDs + 1} {
		synctest.Test(t, func(t *testing.T) {
			db := newStore(t)
			listen := func(read func(*Tx)) *Listener {
				l := NewListener(db.BeginLongRead(nil, allowance(math.MaxInt)))
				l.Record()
				read(l.tx)
				l.Listen()
				l.tx.Suspend()
				return l
			}
			scanner := listen(func(tx *Tx) {
				for range tx.Rows(Query{Table: "t", Key: "a"}) {
				}
			})
			other := listen(func(*Tx) {})
			tx := db.Begin(wire.Protocol, nil)
			for i := range rows {
				tx.Put("t", fmt.Sprint("a/", i), text("x"))
			}
			must(t, db.Apply(tx.TakeWrites()))
			if rows == 0 {
				db.SetOwned(new(slot.Share))
			}
			if !isWoken(scanner) || isWoken(other) != (rows != maxChangedIDs) {
				t.Errorf("after %d rows, the Listeners woke: %v and %v", rows, isWoken(scanner), isWoken(other))
			}
			other.Stop()
			wantNoListeners(t, db)
		})
	}
}

func TestSuspendedReadFailsUnlessItIsRefreshed(t *testing.T) {
	t.Parallel()
	db := newStore(t)
	a := allowance(math.MaxInt)
	putLarge(t, db, "a")
	tx := db.BeginLongRead(nil, a)
	defer tx.End()
	tx.Suspend()
	putLarge(t, db, "a")
	if a.Account.Bytes() != 0 {
		t.Errorf("a suspended read holds %d bytes", a.Account.Bytes())
	}
	db.Refresh(tx)
	if !tx.Get("t", "a", text("")) {
		t.Errorf("after Refresh: %v", tx.Err())
	}
	tx.Suspend()
	if tx.Get("t", "a", text("")) || status.Code(tx.Err()) != codes.FailedPrecondition {
		t.Errorf("a suspended read got %v", tx.Err())
	}
}

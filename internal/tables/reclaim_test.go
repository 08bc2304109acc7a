package tables

import (
	"bytes"
	"fmt"
	"math"
	"math/rand/v2"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/typepb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/understudy-rpc/understudy/internal/wire"
)

// A ledger is a table whose commits keep the sum of its numbers at zero. A read that saw a part of
// a later commit would find another sum.
type ledger struct {
	t  *testing.T
	db *DB
}

const ledgerRows = maxWritesInPlace + 44

func (l ledger) transfer(random *rand.Rand, pairs int) {
	tx := l.db.Begin(wire.Protocol, nil)
	for _, row := range random.Perm(ledgerRows / 2)[:pairs] {
		amount := random.Int32N(1000)
		for i, sign := range []int32{1, -1} {
			name := strings.Repeat("x", random.IntN(400))
			tx.Put("t", Key("book", row+i*ledgerRows/2), &typepb.Field{Number: sign * amount, Name: name})
		}
	}
	must(l.t, l.db.Apply(tx.TakeWrites()))
}

// audit scans the table, and calls midway in the middle of the scan.
func (l ledger) audit(tx *Tx, x *Index, midway func()) {
	rows := 0
	var sum int32
	for _, m := range tx.Scan(Query{Table: "t", Key: "book", Index: x}, newField) {
		rows++
		sum += m.(*typepb.Field).GetNumber()
		if rows == ledgerRows/2 {
			midway()
		}
	}
	if tx.Err() == nil && (rows != ledgerRows || sum != 0) {
		l.t.Errorf("a snapshot has %d rows with the sum %d, want %d with 0", rows, sum, ledgerRows)
	}
}

// read uses a snapshot in one of the ways that end it, and then tries to use it again.
func (l ledger) read(random *rand.Rand) {
	x := []*Index{nil, byNumber}[random.IntN(2)]
	tx := l.db.BeginLongRead(nil, allowance([]int{1 << 10, math.MaxInt}[random.IntN(2)]))
	switch random.IntN(3) {
	case 0:
		tx.End()
		tx = l.db.BeginRead(nil)
	case 1:
		tx.SetBrief(true)
		l.db.Refresh(tx)
	}
	defer tx.End()

	tx.Record()
	midway := []func(){func() {}, func() {}, func() { l.db.Refresh(tx) }, tx.Suspend, tx.End}
	l.audit(tx, x, midway[random.IntN(len(midway))])

	// The reads are the last holder of a suspended snapshot, and leave it during other uses.
	reads := tx.TakeReads()
	var other sync.WaitGroup
	defer other.Wait()
	if tx.view != nil && tx.view.pin != nil {
		tx.Suspend()
		other.Go(func() { l.db.IsOutdated(reads) })
		tx.isOutdated(reads.spans)
	} else {
		tx.End()
		other.Go(func() { l.db.IsOutdated(reads) })
	}
	if tx.Get("t", Key("book", 0), newField()) || tx.Err() == nil {
		l.t.Error("a transaction has read a row after its snapshot had ended")
	}
}

func newField() proto.Message { return new(typepb.Field) }

// Under the race detector, this also shows that no write changes memory that a read can reach.
func TestReadsSeeNoLaterWritesWhileOthersEnd(t *testing.T) {
	t.Parallel()
	db, err := indexedDB(new(typepb.Field), byNumber)
	must(t, err)
	l := ledger{t, db}
	random := rand.New(rand.NewPCG(1, 1))
	l.transfer(random, ledgerRows/2)

	var running atomic.Int32
	var readers sync.WaitGroup
	defer readers.Wait()
	for seed := range uint64(3) {
		running.Add(1)
		readers.Go(func() {
			defer running.Add(-1)
			random := rand.New(rand.NewPCG(seed, 2))
			for range 150 {
				l.read(random)
			}
		})
	}

	for running.Load() > 0 {
		switch random.IntN(200) {
		case 0:
			l.transfer(random, ledgerRows/2)
		case 1:
			must(t, db.Restore(bytes.NewReader(encode(t, db))))
		case 2:
			past, _, err := db.Rewind(nil)
			must(t, err)
			ledger{t, past}.transfer(random, 5)
			l.audit(past.BeginRead(nil), byNumber, func() { l.transfer(random, 5) })
		default:
			l.transfer(random, 1)
		}
		runtime.Gosched()
	}
}

// The first read has the same generation as the second, but of other rows.
func TestReadFromBeforeARestoreReclaimsNothing(t *testing.T) {
	t.Parallel()
	s := newStore(t, "a")
	first := s.BeginRead(nil)
	s.Replace(newStore(t, "b"))
	second := s.BeginRead(nil)
	must(t, s.Apply(Row{Table: "t", Key: "missing"}.Writes())) // forks, but copies no page
	first.End()

	must(t, s.Apply(Row{Table: "t", Key: "b"}.Writes()))
	checkRows(t, second, map[string]string{"b": "b"})
}

func TestEndedReadsAddLittleToTheAllocationsOfWrites(t *testing.T) {
	const rows, writes = 10_000, 2000
	value := make([]byte, 500)
	allocated := func(hasReads bool) int {
		s := filledStore(t, 0, "t")
		random := rand.New(rand.NewPCG(1, 1))
		put := func(row int) {
			tx := s.Begin(wire.Protocol, nil)
			tx.Put("t", fmt.Sprint(row), wrapperspb.Bytes(value))
			must(t, s.Apply(tx.TakeWrites()))
		}
		for row := range rows {
			put(row)
		}

		return costOf(s, func() {
			for i := range writes {
				// Two reads overlap each other and one write each, once in 500 writes.
				var reads []*Tx
				for range 2 {
					if hasReads && i%250 == 0 {
						reads = append(reads, s.BeginRead(nil))
					}
					put(random.IntN(rows))
				}
				for _, read := range reads {
					read.End()
				}
			}
		}).Bytes
	}

	ratio := float64(allocated(true)) / float64(allocated(false))
	t.Logf("writes allocate %.2f times as much beside reads", ratio)
	if ratio > 1.05 {
		t.Error("want at most 1.05")
	}
}

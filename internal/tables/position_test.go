package tables

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	pb "github.com/understudy-rpc/understudy/proto/understudy/v1"
)

// The oracle builds the expected writes beside the input, one row at a time.
func TestAddPositionChangesOnlyTimersAndOneWayCalls(t *testing.T) {
	const entry = 42
	placed := func(n int, value []byte) Row { return Row{Outbox, fmt.Sprint("placed/", n), value} }
	tables := []string{"rows", TTLTable, TimerTable("reminder"), GroupTimers, Outbox, GroupOutbox}

	for seed := range uint64(500) {
		random := rand.New(rand.NewPCG(seed, 0))
		var writes, want Writes
		calls := 0
		for i := range random.IntN(8) {
			timer := &pb.Timer{DueUs: 1 + random.Int64N(1<<50)}
			row := Row{tables[random.IntN(len(tables))], fmt.Sprint("key", i), EncodeTimer(timer)}
			isDeleted := random.IntN(5) == 0
			if isDeleted {
				row.Value = nil
			}
			writes = append(writes, row.Writes()...)

			switch {
			case isDeleted, row.Table == "rows", row.Table == TTLTable:
			case IsOutboxTable(row.Table):
				calls++
				row = placed(calls, row.Value)
			default:
				timer.SetBy = entry
				row.Value = EncodeTimer(timer)
			}
			want = append(want, row.Writes()...)
		}

		original := slices.Clone(writes)
		if got := AddPosition(writes, entry, placed); !bytes.Equal(got, want) {
			t.Fatalf("seed %d: got %q, want %q", seed, got, want)
		}
		if !bytes.Equal(writes, original) {
			t.Fatalf("seed %d: AddPosition has changed its argument", seed)
		}

		if len(writes) > 0 {
			cut := writes[:len(writes)-1]
			if got := AddPosition(cut, entry, placed); !bytes.Equal(got, cut) {
				t.Fatalf("seed %d: AddPosition has changed malformed writes to %q", seed, got)
			}
		}
	}
}

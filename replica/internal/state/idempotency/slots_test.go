package idempotency

import (
	"math/rand/v2"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/internal/format"
	"github.com/understudy-rpc/understudy/internal/slot"
)

// Rows move back and forth between two tables that also expire rows and drop replies.
func TestMovedRowsKeepTheTableConsistent(t *testing.T) {
	rng := rand.New(rand.NewPCG(1, 1))
	groups := [2]*replica{newReplica(40), newReplica(40)}
	owner := [4]int{}
	for _, g := range groups {
		g.SetSharded(true)
		g.reply = make([]byte, 50)
	}
	var executed [len(owner)]map[int]time.Duration
	for step := range 5000 {
		now := time.Duration(step) * time.Second
		id := slot.ID(rng.IntN(len(owner)))
		key := rng.IntN(60)
		from := groups[owner[id]]
		to := groups[1-owner[id]]
		set := new(slot.Set)
		set.Add(id)
		if rng.IntN(20) == 0 {
			rows, err := FromProto(ToProto(from.Export(set)))
			if err != nil {
				t.Fatal(err)
			}
			to.Import(rows, to.last+1)
			to.last++
			owner[id] = 1 - owner[id]
			from.DeleteSlots(set)
			if len(from.Export(set)) > 0 {
				t.Fatal("rows remain after DeleteSlots")
			}
			checkCounters(t, from.Table)
			continue
		}
		c := callOf(key)
		c.SetSlot(id)
		_ = from.Admit(c, now.Microseconds(), format.MaxRecordsSize) // ages the quota
		at, known := executed[id][key]
		row := from.find(c)
		found := row != nil && !row.isOlder(format.MaxRecordRetention, now.Microseconds())
		if found && !known || !found && known && now-at <= format.MinRecordRetention {
			t.Fatalf("step %d: found = %v for a key that was executed (%v) at %v", step, found, known, at)
		}
		from.execute(c, now)
		if !found {
			if executed[id] == nil {
				executed[id] = map[int]time.Duration{}
			}
			executed[id][key] = now
		}
	}
}

func checkCounters(t *testing.T, table *Table) {
	t.Helper()
	bytes := 0
	young := 0
	for i, r := range table.rows {
		bytes += r.size()
		if i >= table.aged && !r.imported {
			young += r.size()
		}
		if i < table.trimmed && len(r.Reply) > 0 {
			t.Fatalf("row %d of %d trimmed ones has a reply", i, table.trimmed)
		}
	}
	if bytes != table.bytes || young != table.youngBytes || table.settled != len(table.rows) {
		t.Fatalf("the table counts %d bytes, %d of them young; want %d and %d",
			table.bytes, table.youngBytes, bytes, young)
	}
}

package idempotency

import (
	"testing"
	"time"
)

func wantValid(t *testing.T, tables ...*Table) {
	t.Helper()
	for _, table := range tables {
		if err := table.Valid(); err != nil {
			t.Fatal(err)
		}
	}
}

func TestValidReportsEachKindOfDamage(t *testing.T) {
	for name, damage := range map[string]func(*Table){
		"order of blocks":   func(t *Table) { t.blocks[1].number = t.blocks[0].number },
		"aged bytes":        func(t *Table) { t.blocks[0].aged++ },
		"oldest time":       func(t *Table) { t.blocks[0].oldest++ },
		"oldest later time": func(t *Table) { t.blocks[0].oldestOnward++ },
		"unfinished edit":   func(t *Table) { t.removed = []entry{{}} },
		"aged cursor":       func(t *Table) { t.aged = t.lastBlock },
		"trimmed cursor":    func(t *Table) { t.trimmed = t.lastBlock },
		"spared cursor":     func(t *Table) { t.counts.sparedUpTo = t.lastBlock },
		"spared principal":  func(t *Table) { t.counts.spared[anonymous] = true },
		"settled tally":     func(t *Table) { t.settled.replies++ },
		"pending tally":     func(t *Table) { t.pendingTally.rows++ },
		"tally of a slot":   func(t *Table) { clear(t.inSlot) },
		"published cost":    func(t *Table) { t.cost.Add(1) },
		"quota":             func(t *Table) { t.allYoung.packed++ },
		"share":             func(t *Table) { clear(t.young) },
		"counts":            func(t *Table) { clear(t.counts.principals) },
		"missing entries":   func(t *Table) { clear(t.index.first) },
		"excess entry":      func(t *Table) { t.index.add(entry{}) },
		"pending key":       func(t *Table) { clear(t.pendingByID) },
		"parked calls":      func(t *Table) { t.totalParked++ },
	} {
		r := newReplica(1000)
		r.reply = make([]byte, blockSize/4)
		for key := range 10 {
			r.execute(callOf(key), time.Duration(key)*time.Second)
		}
		wantValid(t, r.Table)

		damage(r.Table)
		if r.Valid() == nil {
			t.Errorf("%s: Valid has reported nothing", name)
		}
	}
}

package orderstate

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
)

// prune(k) never changes which entries above k are superseded, for any sequence of operations.
func TestPruningEpochTablePreservesSupersededEntries(t *testing.T) {
	for seed := range uint64(2000) {
		random := rand.New(rand.NewPCG(seed, 0))
		var pruned, whole epochTable
		epoch := Epoch(0)
		above := OrderNum(0)
		for range 1 + random.IntN(12) {
			switch random.IntN(3) {
			case 0:
				above = max(above, OrderNum(random.IntN(10)))
				pruned.prune(above)
			case 1: // an older epoch, learned late or again
				e := Epoch(1 + random.IntN(int(epoch)+1))
				s := Start{e, 1 + OrderNum(random.IntN(10))}
				if first, ok := whole.first(e); ok {
					s.First = first
				}
				must(t, whole.learn(s))
				must(t, pruned.learn(s))
				epoch = max(epoch, e)
			default:
				epoch += Epoch(1 + random.IntN(2))
				s := Start{epoch, 1 + OrderNum(random.IntN(10))}
				must(t, whole.learn(s))
				must(t, pruned.learn(s))
			}
			must(t, pruned.valid())
			for a := Epoch(0); a <= epoch+1; a++ {
				for k := above + 1; k <= 12; k++ {
					if want, got := whole.superseded(a, k), pruned.superseded(a, k); want != got {
						t.Fatalf("seed %d: superseded(%d, %d) = %v for %v, but %v for %v pruned at %d", seed, a, k,
							want, whole.starts, got, pruned.starts, above)
					}
				}
			}
			if whole.newest() != pruned.newest() {
				t.Fatalf("seed %d: pruning %v dropped the newest epoch: %v", seed, whole.starts, pruned.starts)
			}
		}
	}
}

func TestPruneDropsStartsOfCompactedEpochs(t *testing.T) {
	var table epochTable
	for e := range OrderNum(100) {
		must(t, table.learn(Start{Epoch(e + 1), e + 1}))
	}
	table.prune(49) // keeps epoch 50, which orders entry 50
	if starts := table.starts; len(starts) != 51 || starts[0] != (Start{50, 50}) {
		t.Errorf("%d starts remain from %v, want 51 from {50 50}", len(starts), starts[0])
	}
	table.prune(1<<64 - 1)
	if starts := table.starts; len(starts) != 1 {
		t.Errorf("starts = %v, want one", starts)
	}
}

func TestEpochTableRejectsConflictingStarts(t *testing.T) {
	var table epochTable
	for _, bad := range []Start{{0, 1}, {1, 0}} {
		if table.learn(bad) == nil {
			t.Errorf("learn(%v) succeeded, want an error", bad)
		}
	}
	must(t, table.learn(Start{2, 7}))
	must(t, table.learn(Start{2, 7}))
	if err := table.learn(Start{2, 8}); err == nil {
		t.Error("learn accepted a conflicting start")
	}
	if got := fmt.Sprint(table.starts); got != "[{2 7}]" {
		t.Error(got)
	}
}

// prune drops an epoch if later epochs have discarded all its entries, so the table stays small.
func TestPruneDropsEmptyEpochs(t *testing.T) {
	var table epochTable
	for e := Epoch(1); e <= 2000; e++ {
		must(t, table.learn(Start{e, 7}))
		table.prune(0)
	}
	if got := table.starts; !slices.Equal(got, []Start{{2000, 7}}) {
		t.Errorf("%d starts remain, want only {2000 7}", len(got))
	}
	must(t, table.learn(Start{2001, 9}))
	must(t, table.learn(Start{2002, 8}))
	table.prune(0)
	if got := table.starts; !slices.Equal(got, []Start{{2000, 7}, {2002, 8}}) {
		t.Errorf("starts = %v, want [{2000 7} {2002 8}]", got)
	}
}

// A backup records an inherited entry under the epoch that sent it. That epoch's start must outlive
// the next election, or the backup could neither journal the entry nor send it to a later primary.
func TestPruneKeepsEmptyEpochThatSentInheritedEntries(t *testing.T) {
	for _, hasMessage := range []bool{true, false} { // without its message the entry stays pending
		p, err := NewPrimary(newPrimary(t, []Replica{"b"}, 1).h, 2, 0, []Replica{"b"}, 32)
		must(t, err)
		b := newBackup(t)
		mustChange(t)(b.Start(2, p.First(), nil))
		mustChange(t)(b.Receive(p.run(0, p.Last(), nil)))
		if hasMessage {
			feed(t, b, p, 0)
		}
		mustChange(t)(b.Start(3, p.First(), nil))
		known, err := b.Prepare(4)
		must(t, err)
		if len(known) != 1 {
			t.Fatalf("Prepare returned %v, want one entry", known)
		}
		if _, ok := b.History().StartOf(known[0].Epoch); !ok {
			t.Errorf("hasMessage=%v: starts %v lack epoch %d", hasMessage, b.History().Starts(), known[0].Epoch)
		}
	}
}

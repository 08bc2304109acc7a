package orderstate

import (
	"math"
	"slices"
	"testing"
)

func TestLowWaterMarkJumpKeepsOrderedMessages(t *testing.T) {
	p := newPrimary(t, []Replica{"S2"}, 'a')
	order(t, p, message(1, 1, 0))
	order(t, p, message(1, 2, 1))
	order(t, p, message(1, 100, 99))
	for _, q := range []SeqNum{1, 2, 100} {
		if _, ok := p.h.Lookup(MessageID{1, q}); !ok {
			t.Errorf("ordered message 1/%d was dropped before compaction", q)
		}
	}
}

func TestMaximumLowWaterMarkDoesNotOverflow(t *testing.T) {
	p := newPrimary(t, []Replica{"S2"}, 'a')
	b := newBackup(t)
	order(t, p, message(1, math.MaxUint64-1, math.MaxUint64-2))
	feed(t, b, p, 0)
	// A correct primary never orders a message at its own low-water mark.
	m := message(1, math.MaxUint64, math.MaxUint64)
	b.AddMessage(m)
	_, _ = b.Receive(Run{Envelope{1, 1, 3, 1},
		[]OrderInfo{{OrderNum: 3, Session: 1, SeqNum: m.SeqNum, Digest: m.Digest, First: 1, Time: 1}}})
}

func TestSessionStatesExcludeLaterEntries(t *testing.T) {
	p := newPrimary(t, []Replica{"S2"}, 'a', 'b') // 1, 2
	order(t, p, message(1, 1, 0))                 // 3
	k := p.Last()
	order(t, p, message(1, 2, 1)) // 4
	order(t, p, message(2, 1, 0)) // 5
	p.Expire(2, 1)                // 6
	order(t, p, message(1, 3, 2)) // 7
	h, err := NewHistory(k, 1, p.History().Starts(), p.h.SessionStates(k))
	must(t, err)
	joiner, err := NewBackup(h, 1, 1)
	must(t, err)
	feed(t, joiner, p, k)
	if joiner.Last() != p.Last() {
		t.Errorf("joiner with snapshot at %d: Last = %d, want %d; missing %v", k, joiner.Last(), p.Last(),
			joiner.Missing(10))
	}
}

func TestBetweenOmitsCompactedAndFutureEntries(t *testing.T) {
	p := newPrimary(t, []Replica{"S2"}, 'a') // 1
	for q := range SeqNum(4) {
		order(t, p, message(1, q+1, 0)) // 2 to 5
	}
	p.h.compact(2)
	for _, c := range []struct {
		after, upTo OrderNum
		want        []OrderNum
	}{{0, 4, []OrderNum{3, 4}}, {3, 9, []OrderNum{4, 5}}, {0, 1, nil}, {4, 3, nil}, {7, 9, nil}} {
		var got []OrderNum
		for _, o := range p.h.Between(c.after, c.upTo) {
			got = append(got, o.OrderNum)
		}
		if !slices.Equal(got, c.want) {
			t.Errorf("Between(%d, %d) = %v, want %v", c.after, c.upTo, got, c.want)
		}
	}
}

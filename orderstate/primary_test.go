package orderstate

import (
	"math"
	"testing"
)

func TestMulticastClampsRangeToLog(t *testing.T) {
	p := newPrimary(t, []Replica{"S2"}, 'a')
	for _, held := range []OrderNum{0, 1, 2, math.MaxUint64 - 1, math.MaxUint64} {
		for _, k := range []OrderNum{0, 1, 2, math.MaxUint64} {
			if r := p.Multicast(0, held, k, nil); r.First == 0 || r.Count != len(r.Entries) || r.Count > 0 &&
				r.Last() > p.Last() || r.Count == 0 && r.First > p.Last()+1 {
				t.Errorf("Multicast(%d, %d) = %v, want a run within the log", held, k, r)
			}
		}
	}
}

func TestPrimaryIgnoresMalformedEnvelopes(t *testing.T) {
	for name, e := range malformed {
		p := newPrimary(t, []Replica{"S2"}, 'a')
		p.Receive(1, 0, []Envelope{e})
		if k := p.reflected[1]; k > 0 {
			t.Errorf("%s: reflected = %d, want 0", name, k)
		}
	}
}

// A reply omits the entries that any request of the same session has reported as held.
func TestMulticastOmitsEntriesHeldBySession(t *testing.T) {
	t.Parallel()
	p := newPrimary(t, []Replica{"S2"}, 'a', 'b')
	for q := SeqNum(1); p.Last() < 9; q++ {
		order(t, p, message(1, q, 0))
	}
	p.Receive(1, 4, nil)
	scratch := make([]OrderInfo, 0, 9)
	for _, tt := range []struct {
		session Session
		held    OrderNum
		first   OrderNum
	}{{1, 2, 5}, {1, 6, 7}, {1, 0, 5}, {2, 2, 3}} {
		if r := p.Multicast(tt.session, tt.held, 9, scratch); r.First != tt.first || r.Last() != 9 ||
			&r.Entries[0] != &scratch[:1][0] {
			t.Errorf("Multicast(%d, %d, 9) = %v: wrong range, or buffer not reused", tt.session, tt.held, r)
		}
	}
}

func TestPrimaryCountsOnlyEnvelopesOfItsOwnLog(t *testing.T) {
	for name, tt := range map[string]struct {
		envelope Envelope
		want     OrderNum
	}{
		"valid":          {Envelope{Epoch: 1, EpochFirst: 1, First: 1, Count: 1}, 1},
		"another epoch":  {Envelope{Epoch: 2, EpochFirst: 1, First: 1, Count: 1}, 0},
		"empty":          {Envelope{Epoch: 1, EpochFirst: 1, First: 2}, 0},
		"beyond the log": {Envelope{Epoch: 1, EpochFirst: 1, First: 1, Count: 2}, 0},
	} {
		p := newPrimary(t, []Replica{"S2"}, 'a')
		p.Receive(1, 0, []Envelope{tt.envelope})
		if got := p.reflected[1]; got != tt.want {
			t.Errorf("%s: reflected = %d, want %d", name, got, tt.want)
		}
	}
}

package waiters

import (
	"slices"
	"testing"
)

const (
	noRank  mutant = "W6 a failed attempt gets a new rank"
	noClaim mutant = "W6 a call does not yield to woken calls"
)

// A contender is a client of the lock.
type contender struct {
	calls  uint8 // that have got the lock
	first  uint8 // the order number of its call's first attempt, or 0
	rank   uint8 // as the primary sees it, or 0
	asleep bool  // otherwise it has a claim, if it has a rank
}

type lockState struct {
	contenders [4]contender
	holder     int // a client number from 1, or 0
	ranks      uint8
}

// wakeFirst wakes the waiter with the lowest rank.
func (s *lockState) wakeFirst() {
	var first *contender
	for i := range s.contenders {
		if c := &s.contenders[i]; c.asleep && (first == nil || c.rank < first.rank) {
			first = c
		}
	}
	if first != nil {
		first.asleep = false
	}
}

// precedes reports whether rank a comes before rank b. 0 is the rank of a newcomer.
func precedes(a, b uint8) bool { return a != 0 && (b == 0 || a < b) }

// step takes the next step of client i, if any, and reports whether it has overtaken another.
func (s *lockState) step(i int, m mutant) (overtook bool) {
	const maxCalls = 2
	c := &s.contenders[i]
	blocks := func(other contender) bool { return !other.asleep && precedes(other.rank, c.rank) }
	isEarlier := func(other contender) bool { return precedes(other.first, c.first) }
	switch {
	case s.holder == i+1:
		s.holder = 0
		s.wakeFirst()
	case c.asleep, c.calls == maxCalls:
	case m != noClaim && slices.ContainsFunc(s.contenders[:], blocks):
	case s.holder == 0:
		overtook = slices.ContainsFunc(s.contenders[:], isEarlier)
		*c = contender{calls: c.calls + 1}
		s.holder = i + 1
		s.wakeFirst()
	default:
		if c.rank == 0 || m == noRank {
			s.ranks++
			c.rank = s.ranks
		}
		if c.first == 0 {
			c.first = c.rank
		}
		c.asleep = true
	}
	return overtook
}

// canOvertake reports whether some schedule lets a call get the lock before an earlier one.
func canOvertake(m mutant) bool {
	seen := map[lockState]bool{{}: true}
	for pending := []lockState{{}}; len(pending) > 0; pending = pending[1:] {
		for i := range pending[0].contenders {
			next := pending[0]
			if next.step(i, m) {
				return true
			}
			if !seen[next] {
				seen[next] = true
				pending = append(pending, next)
			}
		}
	}
	return false
}

func TestNoCallOvertakesAWaiter(t *testing.T) {
	if canOvertake("") {
		t.Error("a call can overtake a waiter")
	}
	for _, m := range []mutant{noRank, noClaim} {
		if !canOvertake(m) {
			t.Errorf("%s: no call overtakes a waiter", m)
		}
	}
}

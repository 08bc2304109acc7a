package executor

import (
	"math/rand/v2"
	"testing"

	"github.com/understudy-rpc/understudy/orderstate"
)

// The result must have every turn with a later entry, and no other while none is forgotten.
func TestContinuationsMissNoTurn(t *testing.T) {
	const entries = 4 * maxContinuations
	random := rand.New(rand.NewPCG(1, 2))

	var cs continuations
	lastEntry := map[orderstate.OrderNum]orderstate.OrderNum{} // by turn
	var turns []orderstate.OrderNum
	for k := orderstate.OrderNum(1); k <= entries; k++ {
		turn := k
		if len(turns) > 0 && random.IntN(2) == 0 {
			turn = turns[len(turns)-1-random.IntN(min(len(turns), 50))]
			cs.add(k, turn)
		} else {
			turns = append(turns, turn)
		}
		lastEntry[turn] = k
	}

	for agreed := orderstate.OrderNum(0); agreed <= entries; agreed += 257 {
		u := cs.after(agreed)
		isRemembered := entries-agreed <= maxContinuations/2
		for turn, last := range lastEntry {
			got := u.hasTurn(turn)
			if last > agreed && !got {
				t.Fatalf("after entry %d, turn %d is missing, although it ends at %d", agreed, turn, last)
			}
			if last <= agreed && got && isRemembered {
				t.Fatalf("after entry %d, turn %d is included, although it ends at %d", agreed, turn, last)
			}
		}
	}
}

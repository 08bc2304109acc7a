package pages

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
)

// The snapshots end in any order. Some last for about trackedSnapshots forks.
func TestReclaimLeavesOtherSnapshotsIntact(t *testing.T) {
	type snapshot struct {
		pair
		end int
	}
	random := rand.New(rand.NewPCG(1, 1))
	key := func() string { return fmt.Sprint(random.IntN(500)) }
	live := newPair(t)
	var open []snapshot

	for step := 0; step < 3000 && !t.Failed(); step++ {
		duration := random.IntN(3)
		if step%100 == 0 {
			duration = trackedSnapshots - 3 + random.IntN(6)
		}
		open = append(open, snapshot{live, step + duration})
		live = live.fork()

		open = slices.DeleteFunc(open, func(s snapshot) bool {
			if s.end == step {
				s.check()
				live.got.Reclaim(s.got)
			}
			return s.end == step
		})
		live.set(key(), bytes.Repeat([]byte{byte(step)}, random.IntN(2*maxInline)))
		if step%3 == 0 {
			live.delete(key())
		}
	}
	live.check()
}

func TestWriteCopiesNothingOnceAllSnapshotsAreReclaimed(t *testing.T) {
	for _, order := range [][]int{{0, 1, 2}, {2, 1, 0}, {1, 0, 2}} {
		m := new(Map[string])
		m.Set("a", []byte("1"))
		root := m.root
		var taken []*Map[string]
		for range order {
			taken = append(taken, m)
			m = m.Fork(func(Generation, int) { t.Errorf("order %v: shared memory was released", order) })
		}
		for _, i := range order {
			m.Reclaim(taken[i])
		}
		m.Delete("a")
		if m.root != root {
			t.Errorf("order %v: the write has copied the root", order)
		}
	}
}

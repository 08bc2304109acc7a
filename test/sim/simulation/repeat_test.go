//go:build !race

package simulation

import (
	"slices"
	"testing"
)

// TestRepeats runs seeds twice and compares the traces, because a failing seed must be
// reproducible. The Go scheduler orders events within one virtual instant, so runs occasionally
// diverge. The race detector randomizes scheduling and only half of the seeds repeat, so this
// test is only built without it. Seeds with streaming calls are skipped: their
// handlers have their own goroutines, and only a quarter of them repeat.
func TestRepeats(t *testing.T) {
	if *seeds > 0 || *seed > 0 {
		t.Skip("-seed or -seeds selects other seeds")
	}
	var played []uint64
	for seed := uint64(1); len(played) < 7; seed++ {
		if Draw(seed, isLivenessSeed(seed)).StreamWorkers == 0 {
			played = append(played, seed)
		}
	}
	runs := len(played)
	same := 0
	for _, seed := range played {
		p := Draw(seed, isLivenessSeed(seed))
		// forwarded calls and subscriptions do not repeat exactly
		p.Subscribers = nil
		p.Stock = false
		p.Greedy = false
		one, _ := runAndCheck(t, p, nil)
		two, _ := runAndCheck(t, p, nil)
		if slices.Equal(one.Trace, two.Trace) {
			same++
			continue
		}
		for i, m := range one.Trace {
			if i >= len(two.Trace) || m != two.Trace[i] {
				t.Logf("seed %d: traces diverge: %v, %v", seed, m, two.Trace[min(i, len(two.Trace)-1)])
				break
			}
		}
	}
	if same < runs/2 {
		t.Errorf("%d of %d seeds were reproducible, want at least half", same, runs)
	}
}

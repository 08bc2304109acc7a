package reattach

import (
	"flag"
	"testing"
)

var full = flag.Bool("full", false, "search with larger bounds")

// search explores the states breadth-first until it finds a violation. It also reports whether a
// primary that was elected in a new store has served.
func search(m mutant, b bounds) (last state, states int, failedOver bool) {
	queue := []state{initial(b)}
	seen := map[state]bool{queue[0]: true}
	for len(queue) > 0 && last.violation == 0 {
		last, queue = queue[0], queue[1:]
		failedOver = failedOver || last.epoch > epochsPerGeneration
		m.successors(last, func(next state) {
			if next != last && !seen[next] {
				seen[next] = true
				queue = append(queue, next)
			}
		})
	}
	return last, len(seen), failedOver
}

// mutants gives each mutant the smallest bounds that expose it.
var mutants = map[mutant]bounds{
	noFence:          {elections: 1, attempts: 1},
	fenceAtReadStart: {elections: 1, attempts: 1, delayedReads: 1},
	majority:         {elections: 1, attempts: 1},
	ignoreNewer:      {elections: 1, attempts: 1},
	reuseGeneration:  {elections: 1, attempts: 2},
	noOffset:         {elections: 1, attempts: 1},
	repairOld:        {elections: 1, attempts: 1},
	leaseFromOld:     {elections: 1, attempts: 1},
	waiveRunning:     {elections: 1, attempts: 1},
	waiveNewer:       {elections: 1, attempts: 1, evictions: 1, stops: 1},
}

func TestReattachIsSafe(t *testing.T) {
	scopes := map[bounds]bool{}
	for _, b := range mutants {
		scopes[b] = true
	}
	if *full {
		scopes[bounds{elections: 2, evictions: 1, attempts: 2}] = true
		scopes[bounds{elections: 1, attempts: 2, stops: 1}] = true
		scopes[bounds{elections: 2, evictions: 1, attempts: 1, delayedReads: 1, stops: 1}] = true
	}
	for b := range scopes {
		last, states, failedOver := search("", b)
		t.Logf("%+v: %d states", b, states)
		if last.violation != 0 {
			t.Errorf("%v in %+v", last.violation, last)
		} else if !failedOver {
			t.Error("no primary was ever elected in a new store")
		}
	}
}

func TestReattachMutantsAreDetected(t *testing.T) {
	for m, b := range mutants {
		if last, states, _ := search(m, b); last.violation == 0 {
			t.Errorf("%s: no violation in %d states", m, states)
		}
	}
}

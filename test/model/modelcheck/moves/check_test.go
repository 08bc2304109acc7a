package moves

import (
	"flag"
	"testing"
)

var full = flag.Bool("full", false, "search with larger bounds")

// search explores the states breadth-first until it finds a violation.
func (m model) search() (violation string, last state, states int) {
	queue := []state{m.initial()}
	seen := map[state]bool{queue[0]: true}
	for len(queue) > 0 && violation == "" {
		last = queue[0]
		queue = queue[1:]
		final := true
		m.successors(last, func(next state, optional bool) {
			final = final && (optional || next == last)
			if !seen[next] {
				seen[next] = true
				queue = append(queue, next)
			}
		})
		violation = m.violation(&last)
		if violation == "" && final {
			violation = m.unfinished(&last)
		}
	}
	return violation, last, len(seen)
}

var (
	oneMove    = bounds{calls: 1, attempts: 2, moves: 1, failovers: 1}
	roundTrip  = bounds{calls: 1, attempts: 1, moves: 2, failovers: 1}
	withTimer  = bounds{moves: 3, failovers: 2, timer: true}
	idempotent = bounds{calls: 1, attempts: 2, moves: 1, failovers: 1, idempotent: true}
)

// mutants gives each mutant small bounds that expose it.
var mutants = map[mutant]bounds{
	checkOnArrival: oneMove, readAnywhere: oneMove, fireAnywhere: withTimer,
	movedNotLogged: oneMove, ownershipFirst: oneMove, acceptOldEpoch: oneMove, followMap: oneMove,
	cedeParked: oneMove, cedeUnstable: oneMove, installUnstable: oneMove, timersStay: withTimer,
	mixEpochs: oneMove, cedeAny: roundTrip, installAny: withTimer, dropAny: withTimer, forgetOnDrop: withTimer,
	takeBack: oneMove, recordsStay: idempotent, recordMoved: idempotent,
}

func TestMovesAreSafe(t *testing.T) {
	scopes := []bounds{oneMove, roundTrip, withTimer, idempotent}
	if *full {
		scopes = append(scopes, bounds{calls: 1, attempts: 3, moves: 2, failovers: 2},
			bounds{calls: 1, attempts: 2, moves: 3, failovers: 1, timer: true},
			bounds{calls: 1, attempts: 3, moves: 2, failovers: 1, idempotent: true},
			bounds{calls: 2, attempts: 2, moves: 1, failovers: 1})
	}
	for _, b := range scopes {
		violation, last, states := model{bounds: b}.search()
		t.Logf("%+v: %d states", b, states)
		if violation != "" {
			t.Errorf("%s in %+v", violation, last)
		}
	}
}

func TestMoveMutantsAreDetected(t *testing.T) {
	for m, b := range mutants {
		violation, _, states := model{b, m}.search()
		t.Logf("%s: %s", m, violation)
		if violation == "" {
			t.Errorf("%s: no violation in %d states", m, states)
		}
	}
}

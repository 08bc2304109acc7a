package model

import (
	"flag"
	"fmt"
	"slices"
	"strings"
)

var full = flag.Bool("full", false, "also search the larger scopes")

// A step is a transition between two states.
type step struct {
	actor     uint8
	name      string
	other     string // the replica that it concerns, if any
	isFault   bool
	violation string // the property that the transition or its result violates, if any
}

func (s step) String() string {
	return strings.TrimSpace(fmt.Sprintf("%s: %s %s", names[s.actor], s.name, s.other))
}

// A space is a set of states with the steps between them.
type space[S comparable] struct {
	initial S
	steps   func(from S, visit func(step, S))
	key     func(S) S // only one of the states with the same key is explored
	// isFinal, if set, must be reachable from every state without a fault.
	isFinal func(S) bool

	states  []S
	parents []int32
	edges   []edge // the steps that are not faults
}

type edge struct{ from, to int32 }

// search visits all states breadth first. Its error has a shortest trace to a violation.
func (sp *space[S]) search() error {
	index := map[S]int32{sp.key(sp.initial): 0}
	sp.states = []S{sp.initial}
	sp.parents = []int32{0}
	var err error
	for at := int32(0); int(at) < len(sp.states) && err == nil; at++ {
		sp.steps(sp.states[at], func(st step, next S) {
			if st.violation != "" && err == nil {
				err = fmt.Errorf("%s, after\n%s%v", st.violation, sp.trace(at), st)
			}
			key := sp.key(next)
			to, seen := index[key]
			if !seen {
				to = int32(len(sp.states))
				index[key] = int32(len(sp.states))
				sp.states = append(sp.states, next)
				sp.parents = append(sp.parents, at)
			}
			if sp.isFinal != nil && !st.isFault && to != at {
				sp.edges = append(sp.edges, edge{at, to})
			}
		})
	}
	if err != nil || sp.isFinal == nil {
		return err
	}
	if at := sp.firstDeadlock(); at >= 0 {
		return fmt.Errorf("deadlock, after\n%s", sp.trace(int32(at)))
	}
	return nil
}

// firstDeadlock returns the first state from which only a fault leads to a final state, or -1.
func (sp *space[S]) firstDeadlock() int {
	live := make([]bool, len(sp.states))
	for at, s := range sp.states {
		live[at] = sp.isFinal(s)
	}
	for changed := true; changed; { // most edges lead to later states, so few passes are needed
		changed = false
		for _, e := range slices.Backward(sp.edges) {
			if live[e.to] && !live[e.from] {
				live[e.from] = true
				changed = true
			}
		}
	}
	return slices.Index(live, false)
}

// trace lists the steps that first reached a state, one per line.
func (sp *space[S]) trace(at int32) string {
	if at == 0 {
		return ""
	}
	var first *step
	sp.steps(sp.states[sp.parents[at]], func(st step, next S) {
		if first == nil && next == sp.states[at] {
			first = &st
		}
	})
	return fmt.Sprintf("%s%v\n", sp.trace(sp.parents[at]), first)
}

// memo caches a function whose result depends only on its argument.
type memo[K comparable, V any] map[K]V

func (m memo[K, V]) get(key K, compute func() V) V {
	v, ok := m[key]
	if !ok {
		v = compute()
		m[key] = v
	}
	return v
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

package modelcheck

import (
	"slices"
	"strings"
	"testing"
)

// TestAShareOfEachScopeHolds visits a share of each scope; make explore visits the rest.
func TestInvariantsHoldInBoundedSearch(t *testing.T) {
	t.Parallel()
	for _, scope := range Scopes {
		t.Run(scope.Name, func(t *testing.T) {
			t.Parallel()
			if r := Search(scope, Limits{States: 3000}); r.Violation != nil || r.States < 3000 && !r.Complete {
				t.Error(r)
			}
		})
	}
}

// TestCompleteSearchesVisitTheSameStates visits a scope to its end: the same states, however often.
func TestCompleteSearchesVisitTheSameStates(t *testing.T) {
	t.Parallel()
	scope := Scope{Name: "small", Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1,
		Max: 8, Epochs: 2, Faults: Faults{Crashes: 1}}
	first := Search(scope, Limits{})
	if first.Violation != nil || !first.Complete || first.States < 5000 {
		t.Error(first)
	}
	if again := Search(scope, Limits{}); again.States != first.States || again.Depth != first.Depth {
		t.Errorf("%v\n%v", first, again)
	}
}

// TestNotesHoldInEveryState visits all of a scope in which the primary breaks a streaming call,
// sets a mark, and dies.
func TestControlEntriesPreserveInvariants(t *testing.T) {
	t.Parallel()
	i := slices.IndexFunc(Scopes, func(s Scope) bool { return s.Name == "notes" })
	if r := Search(Scopes[i], Limits{}); r.Violation != nil || !r.Complete || r.States < 5000 {
		t.Error(r)
	}
}

// TestTraceTellsHowARuleWasBroken breaks a promise that nobody gave, and reads how.
func TestTraceDescribesSteps(t *testing.T) {
	t.Parallel()
	scope := Scope{Name: "hopeless", Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{1}, Outstanding: 1,
		Max: 8, Epochs: 2, Faults: Faults{ClientCrashes: 1}}
	r := search{universe: newUniverse(&scope), seen: newTable()}
	r.run(Limits{})
	root := r.bootstrap()
	root.vector()
	w := root
	for _, a := range []action{{do: issue}, {do: arrive}, {do: arrive}} {
		w = w.apply(a)
		v := w.vector()
		if r.seen.add(v) {
			t.Fatalf("%v wasn't visited", a)
		}
	}
	if !w.sources[0].calls[0].done || root.sources[0].calls != nil {
		t.Error("the call isn't done, or the state before it has changed")
	}
	var longest uint32
	for i := range r.steps {
		longest = uint32(i)
	}
	trace := r.trace(longest)
	for _, want := range []string{"C1 calls", "S1 orders c1.1 as 2, and executes it"} {
		if !strings.Contains(trace, want) {
			t.Errorf("no %q in\n%s", want, trace)
		}
	}
}

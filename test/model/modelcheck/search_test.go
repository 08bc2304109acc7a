package modelcheck

import (
	"slices"
	"strings"
	"testing"
)

// This test visits the first 3,000 states of each scope. "make explore" runs the full search.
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

func TestCompleteSearchesVisitTheSameStates(t *testing.T) {
	t.Parallel()
	scope := Scope{Name: "small", Level: Reflected, Replicas: 2, Sources: 2, Calls: [2]int{1, 1}, Outstanding: 1,
		Max: 8, Epochs: 2, Faults: Faults{Crashes: 1}}
	first := Search(scope, Limits{})
	if first.Violation != nil || !first.Complete || first.States < 5000 {
		t.Error(first)
	}
	if again := Search(scope, Limits{}); again.States != first.States || again.Depth != first.Depth {
		t.Errorf("searches differ:\n%v\n%v", first, again)
	}
}

// This test exhausts a scope in which the primary aborts a stream, orders a barrier and crashes.
func TestControlEntriesPreserveInvariants(t *testing.T) {
	t.Parallel()
	i := slices.IndexFunc(Scopes, func(s Scope) bool { return s.Name == "control" })
	if r := Search(Scopes[i], Limits{}); r.Violation != nil || !r.Complete || r.States < 5000 {
		t.Error(r)
	}
}

func TestTraceDescribesSteps(t *testing.T) {
	t.Parallel()
	scope := Scope{Name: "trace", Level: Reflected, Replicas: 2, Sources: 1, Calls: [2]int{1}, Outstanding: 1,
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
			t.Fatalf("the state after %v was not visited", a)
		}
	}
	if !w.sources[0].calls[0].done || root.sources[0].calls != nil {
		t.Error("the call did not complete, or apply modified the previous state")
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

// The reset drops the epoch's start, so the client can learn it only from its new stream.
func TestClientThatReconnectsDuringAbortedHandoverResumes(t *testing.T) {
	t.Parallel()
	scope := Scope{Name: "reconnect", Level: Stable, Replicas: 3, Sources: 1, Calls: [2]int{1}, Outstanding: 1,
		Epochs: 3, Faults: Faults{Crashes: 1, Resets: 1, Handovers: 1},
		Begin: []string{
			"C1 calls", "S1 crashes", "S3 is elected", "S3→S2", "S2→S3", "S3→S2", "S2→S3",
			"S3 stops serving to hand over to S2", "stream S3–C1 is reset",
		}}
	if r := Search(scope, Limits{}); r.Violation != nil || !r.Complete {
		t.Error(r)
	}
}

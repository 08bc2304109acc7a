package main

import (
	"slices"
	"testing"

	"github.com/anishathalye/porcupine"
)

func TestLedgerFindsLostAndDuplicatedWrites(t *testing.T) {
	t.Parallel()
	l := newLedger()
	l.acknowledge("once")
	l.acknowledge("lost")
	for _, name := range []string{"once", "unacknowledged", "twice", "twice"} {
		l.observe(name)
	}

	if !slices.Equal(l.lost(), []string{"lost"}) || !slices.Equal(l.duplicated(), []string{"twice"}) {
		t.Errorf("lost %q, duplicated %q", l.lost(), l.duplicated())
	}
}

func TestModelRejectsIllegalHistories(t *testing.T) {
	t.Parallel()
	write := func(kind operationKind, value string, out output) porcupine.Operation {
		return porcupine.Operation{Input: input{kind: kind, value: value, expected: "a"}, Output: out}
	}
	read := func(value string) porcupine.Operation {
		return porcupine.Operation{Input: input{kind: readAll}, Output: output{read: registers{value}}}
	}
	wrote := output{wrote: true}
	failed := output{failed: true}
	l := newLedger()
	l.observe("a")

	type history = []porcupine.Operation
	for _, c := range []struct {
		name    string
		history history
		legal   bool
	}{
		{"swap", history{write(put, "a", wrote), write(swap, "b", wrote), read("b")}, true},
		{"two swaps", history{write(put, "a", wrote), write(swap, "b", wrote), write(swap, "c", wrote)}, false},
		{"stale read", history{write(put, "a", wrote), read("")}, false},
		{"late write", history{write(put, "a", failed), read(""), read("a")}, true},
		{"undone write", history{write(put, "a", failed), read("a"), read("")}, false},
		{"write without an event", history{write(put, "b", failed), read("b")}, false},
	} {
		for i := range c.history {
			c.history[i].Call = int64(2 * i)
			c.history[i].Return = int64(2*i + 1)
		}
		resolved, _ := resolveFailures(c.history, l)
		if legal := porcupine.CheckOperations(registerModel, resolved); legal != c.legal {
			t.Errorf("%s: legal = %t, want %t", c.name, legal, c.legal)
		}
	}
}

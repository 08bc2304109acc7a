package system

import (
	"bytes"
	"testing"

	"github.com/understudy-rpc/understudy/bench/counter"
)

func add(t *testing.T, a *adder, key string, delta int64) {
	t.Helper()
	if _, err := a.Add(t.Context(), &counter.AddRequest{Key: key, Delta: delta}); err != nil {
		t.Fatal(err)
	}
}

func TestAdderHistoryAndSnapshot(t *testing.T) {
	t.Parallel()
	a := newAdder()
	b := newAdder()
	other := newAdder()
	add(t, a, "x", 1)
	add(t, a, "y", 2)
	add(t, other, "y", 2)
	add(t, other, "x", 1)
	if a.state().Sum != other.state().Sum || a.state() == other.state() {
		t.Errorf("reordered calls: got %+v and %+v, want equal sums and different histories", a.state(), other.state())
	}
	write, err := a.Snapshot()
	if err != nil {
		t.Fatal(err)
	}
	old := a.state()
	add(t, a, "x", 1) // must not appear in the snapshot
	var snapshot bytes.Buffer
	if err := write(&snapshot); err != nil {
		t.Fatal(err)
	}
	if err := b.Restore(&snapshot); err != nil || b.state() != old {
		t.Errorf("restored %+v, want %+v; %v", b.state(), old, err)
	}
	add(t, b, "x", 1)
	if a.state() != b.state() {
		t.Errorf("restored adder has state %+v, want %+v", b.state(), a.state())
	}
}

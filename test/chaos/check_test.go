//go:build linux

package chaos

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/test/harness/cluster"
	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

// A loss that callers are told of is a broken promise unless two faults explain it, and always at
// Stable.
func TestDataLossRequiresDoubleFault(t *testing.T) {
	t.Parallel()
	for _, test := range []struct {
		name    string
		level   understudy.Level
		phase   phase
		excused bool
	}{
		{"none", understudy.Reflected, phase{}, false},
		{"a replica", understudy.Reflected, phase{replicaImpaired: true}, false},
		{"a client", understudy.Reflected, phase{clientKilled: true}, false},
		{"both", understudy.Reflected, phase{replicaImpaired: true, clientKilled: true}, true},
		{"both, at Stable", understudy.Stable, phase{replicaImpaired: true, clientKilled: true}, false},
		{"a client away for a moment", understudy.Direct,
			phase{replicaImpaired: true, clientImpairedAt: time.Second, healed: 2 * time.Second}, false},
		{"a client away for long", understudy.Direct,
			phase{replicaImpaired: true, clientImpairedAt: time.Second, healed: 3 * time.Second}, true},
	} {
		p := test.phase
		l := &cluster.Ledger{Client: "x", Calls: []ledger.Call{
			{Call: 1, Code: codes.DataLoss, End: 1},
			{Call: 2, Position: 1, End: 3},
			{Call: 3, Code: codes.DataLoss, End: 4},
		}}
		p.w = &world{scenario: scenario{level: test.level}, groups: []*group{{ledgers: []*cluster.Ledger{l}}}}
		if violations := p.failures(2); test.excused != (len(violations) == 0) || test.excused != (p.w.unmasked == 0) {
			t.Errorf("%s: %d calls, %v", test.name, p.w.unmasked, violations)
		}
	}
}

// What all replicas had executed stays where it was, whatever clients were told.
func TestRewrittenHistoryIsDetected(t *testing.T) {
	t.Parallel()
	x := func(call uint64) ledger.Entry { return ledger.Entry{Client: "x", Call: call} }
	w := &world{}
	g := &group{w: w}
	for _, step := range []struct {
		history []ledger.Entry
		undone  int
	}{
		{[]ledger.Entry{x(1), x(2)}, 0},
		{[]ledger.Entry{x(1), x(2), x(3)}, 0},
		{[]ledger.Entry{x(1), x(3), x(2)}, 2},
		{[]ledger.Entry{x(1), x(3)}, 3},
	} {
		g.checkHistory(&ledger.Dump{Entries: step.history})
		if w.undone != step.undone {
			t.Errorf("%v: %d undone, want %d", step.history, w.undone, step.undone)
		}
	}
}

// A call that a handler has made must be there once, where the handler was told, and in its place
// among the others; and nothing may be there that no handler has asked for.
func TestNestedCallViolationsAreDetected(t *testing.T) {
	t.Parallel()
	x := func(call uint64) ledger.Entry { return ledger.Entry{Client: "front", Call: call} }
	nested := func(calls ...ledger.Call) []ledger.Call { return calls }
	for _, test := range []struct {
		name       string
		nested     []ledger.Call
		downstream []ledger.Entry
		sound      bool
	}{
		{"all there", nested(ledger.Call{Call: 1, Position: 1}, ledger.Call{Call: 3, Position: 2}),
			[]ledger.Entry{x(1), x(3)}, true},
		{"lost", nested(ledger.Call{Call: 1, Position: 1}, ledger.Call{Call: 3, Position: 2}), []ledger.Entry{x(1)}, false},
		{"twice", nested(ledger.Call{Call: 1, Position: 1}), []ledger.Entry{x(1), x(1)}, false},
		{"of a turn that is gone", nested(ledger.Call{Call: 1, Position: 1}), []ledger.Entry{x(1), x(3)}, false},
		{"failed", nested(ledger.Call{Call: 1, Code: codes.DataLoss}), []ledger.Entry{x(1)}, false},
		{"in another order", nested(ledger.Call{Call: 1, Position: 2}, ledger.Call{Call: 3, Position: 1}),
			[]ledger.Entry{x(3), x(1)}, false},
	} {
		w := &world{}
		front := &group{w: w, name: "front"}
		front.history = ledger.Dump{Entries: make([]ledger.Entry, 4), NestedCalls: test.nested}
		g := &group{w: w, caller: front}
		v := g.checkHistory(&ledger.Dump{Entries: test.downstream})
		if sound := v.OK() && g.checkNestedCalls() == nil; sound != test.sound {
			t.Errorf("%s: %v, %v", test.name, v, g.checkNestedCalls())
		}
	}
}

// What may be drawn is what has a weight; by its name, anything.
func TestKindsByName(t *testing.T) {
	t.Parallel()
	all, err := kindsByName(nil)
	if err != nil || len(all) == 0 {
		t.Fatal(all, err)
	}
	for _, k := range all {
		if k.weight == 0 {
			t.Errorf("%s is drawn", k.name)
		}
	}
	two, err := kindsByName([]string{keysDeleted, clockStepped})
	if err != nil || len(two) != 2 || two[0].weight < 1 || two[0].name != keysDeleted {
		t.Error(two, err)
	}
	if _, err := kindsByName([]string{"no such"}); err == nil {
		t.Error("an unknown fault is no error")
	}
}

// Nobody's incarnation may end by what is done to etcd or to clients alone.
func TestEtcdAndClientFaultsSpareReplicas(t *testing.T) {
	t.Parallel()
	for _, k := range kinds {
		want := strings.HasPrefix(k.name, "etcd ") || slices.Contains(
			[]string{"client killed", "client stopped", "keys deleted", "twin started"}, k.name)
		if k.sparesReplicas() != want {
			t.Errorf("%s: %v", k.name, k.sparesReplicas())
		}
	}
}

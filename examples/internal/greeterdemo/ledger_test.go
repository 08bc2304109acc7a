package greeterdemo

import (
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/understudy-rpc/understudy/test/harness/demo"
)

func set(all ...uint64) numbers {
	var s numbers
	for _, n := range all {
		s.add(n)
	}
	return s
}

// upTo returns the set 1..n.
func upTo(n uint64) numbers { return numbers{{1, n}} }

// The numbers type must behave like a map-based set under random insertions.
func TestNumbersAreASet(t *testing.T) {
	t.Parallel()
	for seed := range uint64(200) {
		rng := rand.New(rand.NewPCG(seed, 0))
		var s numbers
		oracle := map[uint64]bool{}
		for range rng.IntN(60) {
			n := 1 + rng.Uint64N(30)
			if got, want := s.add(n), !oracle[n]; got != want {
				t.Fatalf("seed %d: add(%d) = %v to %v", seed, n, got, s)
			}
			oracle[n] = true
			if err := s.valid(); err != nil {
				t.Fatalf("seed %d: after add(%d): %v", seed, n, err)
			}
		}
		members := slices.Sorted(maps.Keys(oracle))
		if diff := cmp.Diff(members, s.all()); diff != "" {
			t.Fatalf("seed %d: %v: %s", seed, s, diff)
		}
		last := rng.Uint64N(35)
		var missing []uint64
		above := 0
		for n := uint64(1); n <= 40; n++ {
			if n <= last && !oracle[n] {
				missing = append(missing, n)
			}
			if n > last && oracle[n] {
				above++
			}
		}
		if diff := cmp.Diff(missing, s.missing(last).all()); diff != "" {
			t.Fatalf("seed %d: %v.missing(%d): %s", seed, s, last, diff)
		}
		if got := s.above(last); got != above {
			t.Fatalf("seed %d: %v.above(%d) = %d, want %d", seed, s, last, got, above)
		}
		if len(members) > 0 && s.max() != members[len(members)-1] || len(members) == 0 && s.max() != 0 {
			t.Fatalf("seed %d: %v.max() = %d", seed, s, s.max())
		}
	}
}

// valid checks the invariant of numbers.
func (s numbers) valid() error {
	for i, sp := range s {
		if sp[0] < 1 || sp[0] > sp[1] || i > 0 && sp[0] <= s[i-1][1]+1 {
			return fmt.Errorf("spans %v are not sorted and non-adjacent", s)
		}
	}
	return nil
}

func (s numbers) all() []uint64 {
	var all []uint64
	for _, sp := range s {
		for n := sp[0]; n <= sp[1]; n++ {
			all = append(all, n)
		}
	}
	return all
}

// A faulty server can return any uint64, so the arithmetic must not overflow.
func TestNumbersDoNotOverflow(t *testing.T) {
	t.Parallel()
	const most = 1<<64 - 1
	s := set(most, most-1, 1, most)
	if diff := cmp.Diff(numbers{{1, 1}, {most - 1, most}}, s); diff != "" {
		t.Error(diff)
	}
	if n := s.above(1); n != 2 {
		t.Errorf("above(1) = %d, want 2", n)
	}
	if diff := cmp.Diff(numbers{{2, most - 2}}, s.missing(most)); diff != "" {
		t.Error(diff)
	}
	if n := set(1).unaccounted(most, []uint64{0, 5, most}); n != 1<<63-1 {
		t.Errorf("unaccounted = %d, want MaxInt64", n)
	}
}

// Compares the greedy matching with an exhaustive search.
func TestUnaccountedIsMinimal(t *testing.T) {
	t.Parallel()
	for seed := range uint64(500) {
		rng := rand.New(rand.NewPCG(seed, 1))
		var s numbers
		for range rng.IntN(8) {
			s.add(1 + rng.Uint64N(10))
		}
		last := rng.Uint64N(11)
		var floors []uint64
		for range rng.IntN(5) {
			floors = append(floors, rng.Uint64N(11))
		}
		before := slices.Clone(floors)
		got := s.unaccounted(last, floors)
		want := leastUnaccounted(s.missing(last).all(), floors)
		if got != want {
			t.Fatalf("seed %d: %v.unaccounted(%d, %v) = %d, want %d", seed, s, last, floors, got, want)
		}
		if !slices.Equal(before, floors) {
			t.Fatalf("seed %d: unaccounted modified its argument", seed)
		}
	}
}

func leastUnaccounted(missing, floors []uint64) int {
	if len(missing) == 0 {
		return 0
	}
	least := 1 + leastUnaccounted(missing[1:], floors)
	for i, floor := range floors {
		if floor < missing[0] {
			others := slices.Delete(slices.Clone(floors), i, i+1)
			least = min(least, leastUnaccounted(missing[1:], others))
		}
	}
	return least
}

func TestVerifyCountsLostAndDuplicatedGreetings(t *testing.T) {
	t.Parallel()
	type states = map[string]map[string]uint64
	alike := func(counts map[string]uint64) states { return states{"a": counts, "b": maps.Clone(counts)} }
	for _, c := range []struct {
		name             string
		accounts         map[string]account
		states           states
		lost, duplicated int
	}{
		{name: "no calls"},
		{name: "each number received once", states: alike(map[string]uint64{"ann": 3, "ben": 1}),
			accounts: map[string]account{"ann": {Received: upTo(3)}, "ben": {Received: upTo(1)}}},
		{name: "number received three times is two duplicates", states: alike(map[string]uint64{"ann": 3}),
			duplicated: 2,
			accounts:   map[string]account{"ann": {Received: upTo(3), Repeated: 2}}},
		{name: "gap in the received numbers", states: alike(map[string]uint64{"ann": 3}), lost: 1,
			accounts: map[string]account{"ann": {Received: set(1, 3)}}},
		{name: "highest numbers not received", states: alike(map[string]uint64{"ann": 5}), lost: 2,
			accounts: map[string]account{"ann": {Received: upTo(3)}}},
		{name: "unknown outcome explains a gap", states: alike(map[string]uint64{"ann": 3}),
			accounts: map[string]account{"ann": {Received: set(1, 3), Unknown: []uint64{1}}}},
		{name: "unknown outcome explains a much later gap", states: alike(map[string]uint64{"ann": 9}),
			accounts: map[string]account{"ann": {Received: upTo(8), Unknown: []uint64{2}}}},
		{name: "unknown outcome cannot explain an earlier gap", states: alike(map[string]uint64{"ann": 3}), lost: 1,
			accounts: map[string]account{"ann": {Received: set(1, 3), Unknown: []uint64{3}}}},
		{name: "unknown outcome explains only one number", states: alike(map[string]uint64{"ann": 4}), lost: 1,
			accounts: map[string]account{"ann": {Received: set(1, 4), Unknown: []uint64{1}}}},
		{name: "unknown outcome cannot explain another name's gap",
			states: alike(map[string]uint64{"ann": 2, "ben": 1}), lost: 1,
			accounts: map[string]account{"ann": {Received: set(2)}, "ben": {Received: upTo(1), Unknown: []uint64{0}}}},
		{name: "unknown outcome without execution", states: alike(map[string]uint64{"ann": 3}),
			accounts: map[string]account{"ann": {Received: upTo(3), Unknown: []uint64{0, 1, 3}}}},
		{name: "received numbers exceed the final count", states: alike(map[string]uint64{"ann": 3}), lost: 2,
			accounts: map[string]account{"ann": {Received: upTo(5)}}},
		{name: "name missing from all replicas", states: alike(map[string]uint64{}), lost: 2,
			accounts: map[string]account{"ann": {Received: upTo(2)}}},
		{name: "state has a name that was never sent", states: alike(map[string]uint64{"ann": 2}), lost: 2},
		{name: "one loss per mismatched replica and name", lost: 2,
			states:   states{"a": {"ann": 3, "ben": 1}, "b": {"ann": 2, "ben": 1}, "c": {"ann": 3, "ben": 2}},
			accounts: map[string]account{"ann": {Received: upTo(3)}, "ben": {Received: upTo(1)}}},
		{name: "name missing from one replica", lost: 1, states: states{"a": {"ann": 3}, "b": {}},
			accounts: map[string]account{"ann": {Received: upTo(3)}}},
		{name: "extra name on one replica", lost: 1,
			states:   states{"a": {"ann": 3}, "b": {"ann": 3, "ben": 1}},
			accounts: map[string]account{"ann": {Received: upTo(3)}}},
		{name: "without states the highest received number is the final count", lost: 1, duplicated: 1,
			accounts: map[string]account{"ann": {Received: set(1, 3), Repeated: 1}, "ben": {Received: upTo(7)}}},
		{name: "losses and duplicates together", states: alike(map[string]uint64{"ann": 4}), lost: 2, duplicated: 1,
			accounts: map[string]account{"ann": {Received: set(1, 2, 5), Repeated: 1, Unknown: []uint64{2}}}},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			v := verify(c.accounts, c.states, "a")
			if v.Lost != c.lost || v.Duplicated != c.duplicated {
				t.Errorf("lost %d, duplicated %d, want %d and %d: %q", v.Lost, v.Duplicated, c.lost, c.duplicated,
					v.Findings)
			}
			if (len(v.Findings) > 0) != (c.lost+c.duplicated > 0) {
				t.Errorf("findings = %q, want some only if calls were lost or duplicated", v.Findings)
			}
		})
	}
}

func TestVerifyDescribesFindings(t *testing.T) {
	t.Parallel()
	accounts := map[string]account{
		"ann": {Received: set(1, 2, 4), Repeated: 1},
		"ben": {Received: upTo(9)},
	}
	states := map[string]map[string]uint64{"a": {"ann": 4, "ben": 8}, "b": {"ann": 4, "ben": 7}}
	want := demo.Verdict{Lost: 3, Duplicated: 1, Findings: []string{
		"ann: 1 duplicate greeting numbers",
		"ann: 1 of the greetings up to number 4 reached no caller",
		"ben: 1 acknowledged greetings up to number 9 were undone; a has count 8",
		"ben: replica b has count 7, replica a has 8",
	}}
	if diff := cmp.Diff(want, verify(accounts, states, "a")); diff != "" {
		t.Error(diff)
	}

	for i := range 30 {
		accounts[fmt.Sprintf("carl-%02d", i)] = account{Received: set(2)}
	}
	v := verify(accounts, nil, "")
	if v.More == 0 || len(v.Findings)+v.More != 32 {
		t.Errorf("got %d findings and %d omitted, want 32 in total with some omitted", len(v.Findings), v.More)
	}
}

func TestLedgerRecordsCallOutcomes(t *testing.T) {
	t.Parallel()
	l := newLedger()
	for _, n := range []uint64{1, 2, 2, 5, 4} {
		l.begin("ann")
		l.recordReply("ann", n)
	}
	if floor := l.begin("ann"); floor != 5 {
		t.Errorf("begin() = %d, want 5", floor)
	}
	l.recordUnknown("ann", 5)
	l.recordUnknown("ben", l.begin("ben"))
	got := l.copy()
	l.recordReply("ann", 3) // not in the copy
	want := map[string]account{
		"ann": {Received: numbers{{1, 2}, {4, 5}}, Repeated: 1, Unknown: []uint64{5}},
		"ben": {Unknown: []uint64{0}},
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Error(diff)
	}
	// The accounts are sent to the parent process as JSON.
	b, err := json.Marshal(got)
	if err != nil {
		t.Fatal(err)
	}
	var back map[string]account
	if err := json.Unmarshal(b, &back); err != nil {
		t.Fatal(err)
	}
	if diff := cmp.Diff(want, back); diff != "" {
		t.Error(diff)
	}
}

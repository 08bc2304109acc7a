package locks

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"
)

// request acquires or queues for the keys named by the letters of keys, or by its words.
func request(table *Table, method, keys string) *Request {
	r := &Request{Method: method, Keys: strings.Split(keys, "")}
	if strings.ContainsAny(keys, "/ ") {
		r.Keys = strings.Fields(keys)
	}
	table.AcquireFunc(r, func() {})
	return r
}

func checkHolders(t *testing.T, table *Table, want ...*Request) {
	t.Helper()
	held, _ := table.Len()
	if held != len(want) || slices.ContainsFunc(want, func(r *Request) bool { return r.state != holding }) {
		t.Fatalf("%d requests hold keys, but not exactly the expected %d", held, len(want))
	}
}

func TestWaitersAreNotOvertaken(t *testing.T) {
	for _, keys := range []string{"ab", ""} {
		table := New(Config{})
		a := request(table, "holder", "a")
		wide := request(table, "m", keys)
		b := request(table, "m", "b")
		checkHolders(t, table, a)
		if got := table.Blockers(b); !slices.Equal(got, []*Request{a}) {
			t.Errorf("Blockers() = %v, want the holder of a", got)
		}
		if got := table.Blocked(); len(got) != 1 || got[0].Key != "a" || got[0].Holder != "holder" {
			t.Errorf("Blocked() = %v, want key a and its holder", got)
		}
		table.Free(a)
		checkHolders(t, table, wide)
		table.Free(wide)
		checkHolders(t, table, b)
	}
}

func TestKeyConflictsAboveAndBelow(t *testing.T) {
	table := New(Config{})
	one := request(table, "holder", "a/1")
	two := request(table, "m", "a/2")
	similar := request(table, "m", "ab ")
	whole := request(table, "m", "a")
	late := request(table, "m", "a/3")
	checkHolders(t, table, one, two, similar) // later calls below a cannot starve it
	table.Free(two)
	if got := table.Blockers(late); !slices.Equal(got, []*Request{one}) {
		t.Errorf("Blockers() = %v, want the holder of a/1", got)
	}
	if got := table.Blocked(); len(got) != 1 || got[0].Key != "a/1" || got[0].Waiters != 1 {
		t.Errorf("Blocked() = %v, want key a/1 and one waiter", got)
	}
	table.Free(one)
	checkHolders(t, table, whole, similar)
	table.Free(whole)
	checkHolders(t, table, late, similar)
}

func TestLimitReservesNoKeysAndDoesNotStarve(t *testing.T) {
	table := New(Config{Limits: map[string]int{"limited": 1}})
	first := request(table, "limited", "a")
	second := request(table, "limited", "b")
	other := request(table, "m", "b")
	checkHolders(t, table, first, other)
	table.Free(first)
	request(table, "limited", "c")
	request(table, "m", "b")
	table.Free(other)
	checkHolders(t, table, second)
	if !table.TryAcquire(&Request{Method: "limited", Keys: []string{"d"}, Ordered: true}) {
		t.Error("the limit blocked a request that is already in the log")
	}
}

func TestBusyKeyDoesNotUseUpLimit(t *testing.T) {
	table := New(Config{Limits: map[string]int{"m": 2}})
	a := request(table, "m", "a")
	b := request(table, "m", "b")
	_ = request(table, "m", "a")
	c := request(table, "m", "c")
	table.Free(b)
	checkHolders(t, table, a, c)
}

func TestPenaltyIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var table *Table
		table = New(Config{Policy: func(_ context.Context, r *Request, _ Position) time.Duration {
			table.Len() // deadlocks if the policy runs under the lock
			return map[string]time.Duration{"low": time.Hour, "high": -time.Hour}[r.Method]
		}})
		holder := request(table, "m", "a")
		low := request(table, "low", "a")
		early := request(table, "high", "a")
		time.Sleep(2 * MaxPenalty)
		for _, r := range []*Request{holder, early, low, request(table, "high", "a")} {
			checkHolders(t, table, r)
			table.Free(r)
		}
	})
}

func TestCanceledAcquireHoldsNothing(t *testing.T) {
	table := New(Config{})
	holder := request(table, "m", "a")
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if err := table.Acquire(ctx, new(Request)); !errors.Is(err, context.Canceled) {
		t.Errorf("Acquire() = %v, want Canceled", err)
	}
	checkHolders(t, table, holder, request(table, "m", "b"))
}

func conflict(a, b *Request) bool { return a != b && a.Conflicts(b) }

// checkInvariants checks mutual exclusion, the limit of 2, and that every waiter has a blocker.
func checkInvariants(t *testing.T, table *Table, live []*Request) {
	t.Helper()
	running := map[string]int{}
	for _, r := range live {
		blocked := slices.ContainsFunc(live, func(o *Request) bool {
			ahead := r.state == awaitingKeys && o.state == awaitingKeys && compareRank(o, r) < 0
			return conflict(r, o) && (o.state == holding || ahead)
		})
		switch {
		case r.state == holding:
			running[r.Method]++
			if blocked || r.Method != "free" && running[r.Method] > 2 {
				t.Fatalf("%+v holds its keys despite a conflict or its limit", r)
			}
		case r.state == awaitingKeys && !blocked, r.state == awaitingPermit && table.s.limits[r.Method].free > 0,
			len(table.Blockers(r)) == 0:
			t.Fatalf("%+v waits without a reason", r)
		}
	}
}

func TestRandomOperations(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		random := rand.New(rand.NewPCG(1, 2))
		pick := func(from ...string) string { return from[random.IntN(len(from))] }
		table := New(Config{Limits: map[string]int{"x": 2, "y": 2},
			Policy: func(context.Context, *Request, Position) time.Duration { return time.Duration(random.IntN(3)) }})
		var live []*Request
		for step := 0; step < 10_000 || len(live) > 0; step++ {
			if i := random.IntN(24); i < len(live) {
				if !table.Cancel(live[i]) {
					table.Free(live[i])
				}
				live = slices.Delete(live, i, i+1)
			} else if step < 10_000 {
				keys := pick("", "a", "b", "c", "d", "e", "f", "g", "ab", "bc", "cde",
					"a/1", "a/2", "a/1/x", "a/10", "ab ", "a a/1", "a/1 a/2", "a/2 b/1", "/a", "b/", "b//")
				live = append(live, request(table, pick("x", "x", "y", "free"), keys))
			}
			checkInvariants(t, table, live)
		}
		if s := table.s; len(s.nodes)+len(s.lines)+s.waiters+s.root.heldWithin+len(s.root.waitersWithin) > 0 ||
			s.limits["x"].free != 2 {
			t.Errorf("the idle table retains state: %+v", s)
		}
	})
}

func TestRequestWithoutItsKeysKeepsItsPermit(t *testing.T) {
	table := New(Config{Limits: map[string]int{"m": 1}})
	first := request(table, "m", "a")
	second := request(table, "m", "b")
	other := request(table, "other", "a")

	table.FreeKeys(first)
	checkHolders(t, table, other)
	if got := table.Blockers(second); !slices.Equal(got, []*Request{first}) {
		t.Errorf("Blockers() = %v, want the holder of the permit", got)
	}

	table.AcquireFunc(first, func() {})
	table.Free(other)
	checkHolders(t, table, first)

	table.FreeKeys(first)
	table.Free(first)
	checkHolders(t, table, second)
	if n := len(table.s.limits["m"].unlocked); n != 0 {
		t.Errorf("the limit still has %d requests without keys", n)
	}
}

package simulation

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy"
)

// Each case corrupts the record of a correct run as a faulty library would, in every replica alike,
// so that the comparison of the replicas finds nothing.
func TestChecksFindFaultyRuns(t *testing.T) {
	plan := Plan{
		Seed: 1, Level: understudy.Stable, Replicas: 3, Clients: 2, Workers: 2, Workload: "register",
		Scope: Anything, QuietClient: -1, MinInSync: 1,
		Load: 100 * time.Millisecond, HealAt: 100 * time.Millisecond, ThinkTime: 10 * time.Millisecond,
		Keys: &Keys{Policy: "reception", Jitter: 150 * time.Microsecond}, Ordinary: new(Ordinary),
	}

	for _, tt := range []struct {
		name string
		// corrupt returns the new ledger. Its last entry is a run whose reply was accepted.
		corrupt func(rec *Record, ledger []Entry) []Entry
		want    string
	}{
		{"lost", func(_ *Record, ledger []Entry) []Entry { return ledger[:len(ledger)-1] }, "data loss:"},
		{"repeated", func(rec *Record, ledger []Entry) []Entry {
			return append(ledger, commitAgain(rec, ledger[len(ledger)-1]))
		}, "at-most-once:"},
		{"answered by another run", func(rec *Record, ledger []Entry) []Entry {
			return append(ledger[:len(ledger)-1], commitAgain(rec, ledger[len(ledger)-1]))
		}, "data loss:"},
		{"reordered", func(rec *Record, ledger []Entry) []Entry {
			orderNums := rec.Coverage.runs.orderNums
			first, last := ledger[0].Rand, ledger[len(ledger)-1].Rand
			orderNums[first], orderNums[last] = orderNums[last], orderNums[first]
			return ledger
		}, "order:"},
		{"uncommitted", func(rec *Record, ledger []Entry) []Entry {
			delete(rec.Coverage.runs.orderNums, ledger[len(ledger)-1].Rand)
			return ledger
		}, "runs: no entry has committed"},
		{"in two entries", func(rec *Record, ledger []Entry) []Entry {
			rec.Coverage.runs.commit(laterEntry, []byte(markOf(ledger[0])))
			return ledger
		}, "have the writes of one run"},
		{"refused and committed", func(rec *Record, ledger []Entry) []Entry {
			rec.Calls = append(rec.Calls, Call{Request: ledger[0].Request, Outcome: Unknown, Err: errDeclined})
			return ledger
		}, "chain: a call was refused"},
		{"not masked", func(rec *Record, ledger []Entry) []Entry {
			rec.Calls = append(rec.Calls, Call{Request: Request{ID: "leak"}, Outcome: Unknown, Err: errRunBug})
			return ledger
		}, "chain: the caller has received a masked text"},
		{"earlier than its key's last entry", func(_ *Record, ledger []Entry) []Entry {
			ledger[len(ledger)-1].Now = ledger[0].Now - 1
			return ledger
		}, "Now went backwards"},
	} {
		t.Run(tt.name, func(t *testing.T) {
			rec, found := runAndCheck(t, plan, nil)
			if len(found) > 0 {
				t.Fatalf("the correct run has violations: %q", found)
			}

			setLedger(&rec, tt.corrupt(&rec, slices.Clone(rec.Replicas[0].Ledger)))
			found = Check(&rec, *checkTimeout)
			if !slices.ContainsFunc(found, func(f string) bool { return strings.Contains(f, tt.want) }) {
				t.Errorf("the violations are %q, want one with %q", found, tt.want)
			}
		})
	}
}

// laterEntry exceeds the order numbers of a short plan.
const laterEntry = 1 << 20

// commitAgain returns the entry of another run of e's request, which a later log entry commits.
func commitAgain(rec *Record, e Entry) Entry {
	e.Rand++
	rec.Coverage.runs.begin(e)
	rec.Coverage.runs.commit(laterEntry, []byte(markOf(e)))
	return e
}

// setLedger gives every replica the state that results from a ledger.
func setLedger(rec *Record, ledger []Entry) {
	state := snapshot{Cells: rec.Plan.initialCells(), Ledger: ledger}
	for _, e := range ledger {
		state.Cells, _ = state.Cells.Apply(e.Request)
		state.byCell[e.Request.Cell] = append(state.byCell[e.Request.Cell], e)
	}
	for i := range rec.Replicas {
		rec.Replicas[i] = state
	}
}

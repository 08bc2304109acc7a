package simulation

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy"
	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/replica"
)

// mutualPlan returns a plan without faults, in which two groups call each other.
func mutualPlan() Plan {
	p := Plan{
		Seed: 1, Level: understudy.Stable, Replicas: 3, Clients: 2, Workers: 1, Workload: "bank", Scope: Anything,
		QuietClient: -1, MinInSync: 1, ReadPct: 20,
		Load: 500 * time.Millisecond, HealAt: 500 * time.Millisecond, ThinkTime: 20 * time.Millisecond,
	}
	second := p
	second.Seed = 2
	second.Keys = &Keys{Policy: "reception", Jitter: 150 * time.Microsecond}
	second.Mutual = &Mutual{CallbackPct: 100}

	p.Mutual = &Mutual{Lookups: true}
	p.Second = &second
	return p
}

// A takeover does not wait for a calling group, so the old primary must not answer that group's
// reads merely because it still has its lease.
func TestIsolatedPrimaryServesNoStaleNestedRead(t *testing.T) {
	for _, level := range []understudy.Level{understudy.Stable, understudy.Reflected} {
		p := mutualPlan()
		p.ThinkTime = time.Second // a move would block the lookups
		p.Second.Level = level
		p.Second.Faults = []Fault{{At: 100 * time.Millisecond, For: 300 * time.Millisecond, Kind: isolateWithCaller,
			Hosts: []string{"primary", otherPrimary}}}

		rec, found := runAndCheck(t, p, nil)
		for _, f := range found {
			t.Errorf("%v: %s", level, f)
		}
		isEarly := func(f replica.Failover) bool { return f.ServingAt.Sub(rec.Second.Began) < 250*time.Millisecond }
		if !slices.ContainsFunc(rec.Second.Failovers, isEarly) {
			t.Errorf("%v: got the failovers %+v, want one during the lookups", level, rec.Second.Failovers)
		}
	}
}

// cloneRecord copies the parts of a record that Check and the planted faults change.
func cloneRecord(r Record) *Record {
	r.Calls = slices.Clone(r.Calls)
	r.Failovers = slices.Clone(r.Failovers)
	r.Replicas = slices.Clone(r.Replicas[:1])
	r.Replicas[0].Ledger = slices.Clone(r.Replicas[0].Ledger)
	if r.Second != nil {
		r.Second = cloneRecord(*r.Second)
	}
	return &r
}

func TestChecksOfMutualCallsFindPlantedFaults(t *testing.T) {
	p := mutualPlan()
	p.Second.removeClients()
	crash := Fault{At: 200 * time.Millisecond, For: 100 * time.Millisecond, Kind: "crash", Hosts: []string{"primary"}}
	p.Faults = []Fault{crash}
	crash.At -= secondGroupDelay
	p.Second.Faults = []Fault{crash}

	var rec Record
	synctest.Test(t, func(t *testing.T) { rec = Run(t, p, nil) })
	if problems := slices.Concat(rec.Problems, rec.Second.Problems); len(problems) > 0 {
		t.Fatal(problems)
	}
	for _, f := range Check(cloneRecord(rec), *checkTimeout) {
		t.Error(f)
	}
	if rec.Coverage.Counts()[crashedTogether] == 0 {
		t.Error("the primaries did not crash at the same instant")
	}

	var callbacks, reads []int // indexes of the callbacks for one cell, and of the nested reads
	for i, e := range rec.Replicas[0].Ledger {
		if e.Request.Method == oneWay && e.Request.Cell == 0 {
			callbacks = append(callbacks, i)
		}
	}
	for i, c := range rec.Second.Calls {
		if c.Worker == lookupWorker && c.Outcome == Accepted {
			reads = append(reads, i)
		}
	}
	if len(callbacks) < 2 || len(reads) < 2 {
		t.Fatalf("got %d callbacks and %d nested reads, want at least 2 of each", len(callbacks), len(reads))
	}

	// The first move ends before the crashes.
	firstMove := slices.IndexFunc(rec.Replicas[0].Ledger, func(e Entry) bool { return e.Request.Op == "move" })
	unknownDeadlock := MoveResult{codes.Unknown, "deadlock between groups"}

	held := deadCall{id: "another call", code: codes.Unknown, postedAt: rec.Second.Began}

	callback := func(r *Record, k int) *Request { return &r.Replicas[0].Ledger[callbacks[k]].Request }
	for _, tt := range []struct {
		want  string
		plant func(*Record)
	}{
		{"was executed twice", func(r *Record) { *callback(r, 1) = *callback(r, 0) }},
		{"was never executed", func(r *Record) { callback(r, 0).ID = goneID }},
		{"no client sent", func(r *Record) { callback(r, 0).ID = "callback of a failed call" }},
		{"overtook an earlier one", func(r *Record) {
			*callback(r, 0), *callback(r, 1) = *callback(r, 1), *callback(r, 0)
		}},
		{"dead letters", func(r *Record) { r.Second.DeadCalls = []deadCall{held} }},
		{"dead letters", func(r *Record) { // the call was made long after the loss
			r.Second.AcceptedLosses = []acceptedLoss{{}}
			r.Second.DeadCalls = []deadCall{{code: codes.Unknown, postedAt: r.Second.Began.Add(time.Minute)}}
		}},
		{"was never executed", func(r *Record) { // the loss has held back another call
			r.Second.AcceptedLosses = []acceptedLoss{{}}
			r.Second.DeadCalls = []deadCall{held}
			callback(r, 0).ID = goneID
		}},
		{"sessions of the first group", func(r *Record) { r.Second.Failovers[0].SessionsAwaited++ }},
		{"sessions of the first group", func(r *Record) { // the new primary has restarted and joined
			f := &r.Second.Failovers[0]
			f.SessionsAwaited++
			r.Second.Plan.Disks = journal.Sync
		}},
		{"no earlier attempt", func(r *Record) { r.Second.Calls[reads[0]].setResult(unknownDeadlock) }},
		{"no earlier attempt", func(r *Record) { r.Replicas[0].Ledger[firstMove].Move = unknownDeadlock }},
		{"real-time order", func(r *Record) {
			last := &r.Second.Calls[reads[len(reads)-1]]
			stale := *r.Second.Calls[reads[0]].Reply
			stale.Now = last.Reply.Now
			last.Reply = &stale
		}},
	} {
		faulty := cloneRecord(rec)
		tt.plant(faulty)
		if got := strings.Join(Check(faulty, *checkTimeout), "\n"); !strings.Contains(got, tt.want) {
			t.Errorf("got the violations %q, want one with %q", got, tt.want)
		}
	}
}

package verify

import (
	"slices"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/orderstate"
)

func TestReplayJudgesByChecksumAndRelease(t *testing.T) {
	t.Parallel()
	got := Checksum(1, 1, false)
	sameBytes := Checksum(2, 1, false)
	different := Checksum(2, 2, false)
	const own, other = 15, 5 // entries that this build and another one accepted
	for _, c := range []struct {
		name                              string
		k                                 orderstate.OrderNum
		r                                 Replayed
		mismatch, incompatible, reordered bool
	}{
		{name: "equal", k: other, r: Replayed{Want: got}},
		{name: "different", k: own, r: Replayed{Want: different}, mismatch: true},
		{name: "reordered", k: own, r: Replayed{Want: sameBytes}, reordered: true},
		{name: "reordered by another build", k: other, r: Replayed{Want: sameBytes}, mismatch: true,
			incompatible: true},
		{name: "old entry of another build", k: other, r: Replayed{Want: different, FromJournal: true}, mismatch: true},
		{name: "defect", k: own, r: Replayed{Want: got, Result: Result{Defect: "x"}}, mismatch: true},
		{name: "unknown, succeeds", k: other},
		{name: "unknown, fails", k: own, r: Replayed{Result: Result{Failed: true}}},
		{name: "unknown, fails after another build", k: other, r: Replayed{Result: Result{Failed: true}},
			mismatch: true},
		{name: "unknown, but a digest follows", k: other, r: Replayed{Result: Result{Failed: true}, LiveFollows: true}},
	} {
		p := Replay{Build: 2}
		p.AddRelease(Release{First: 1, Build: 1})
		p.AddRelease(Release{First: 10, Build: 2})
		c.r.OrderNum = c.k
		c.r.Checksum = got
		v, reordered := p.Judge(c.r)
		if (v.Mismatch != nil) != c.mismatch || v.Replace != c.mismatch || v.Incompatible != c.incompatible ||
			reordered != c.reordered {
			t.Errorf("%s: Judge = %+v, %v", c.name, v, reordered)
		}
	}
}

// A Restore that keeps the old state makes the same build differ, but only if the service has one.
func TestReplayMismatchWithoutTablesNamesRestore(t *testing.T) {
	t.Parallel()
	for _, hasTables := range []bool{false, true} {
		r := Replayed{Want: Checksum(2, 2, false), HasTables: hasTables}
		r.OrderNum = 1
		r.Checksum = Checksum(1, 1, false)

		v, _ := new(Replay).Judge(r)
		if namesRestore := strings.Contains(v.Mismatch.Detail, "Restore"); namesRestore == hasTables {
			t.Errorf("with HasTables = %t, the mismatch is %q", hasTables, v.Mismatch.Detail)
		}
	}
}

func TestLiveJudgesByBuildAndAge(t *testing.T) {
	t.Parallel()
	message := Digest{Messages: 1}
	text := Digest{Rest: 1 << CodeBits}
	for _, c := range []struct {
		name                            string
		primaryBuild                    uint64
		hasSnapshot                     bool
		since                           orderstate.OrderNum
		difference                      Digest
		mismatch, replace, incompatible bool
	}{
		{"same build", 1, true, 0, text, true, false, false},
		{"no snapshot", 1, false, 0, message, true, true, false},
		{"error text of another build", 2, true, 0, text, false, false, false},
		{"message of another build", 2, true, 0, message, true, true, true},
		{"old entry of another build", 2, true, 2, message, true, true, false},
	} {
		var local, primary Sums
		local.Record(2, Digest{}, nil)
		primary.Record(2, c.difference, nil)
		l := NewLive(1, c.hasSnapshot, c.since)
		l.SetPrimaryBuild(c.primaryBuild)
		var d *Mismatch
		for range 2 { // the newest sum, and then the history
			last, sums := primary.Newest(l.NeedsHistory(), nil)
			if err := l.Receive(1, last, sums); err != nil {
				t.Fatal(err)
			}
			_, d = l.Check(&local)
		}
		if d == nil || d.First != 2 {
			t.Fatalf("%s: Check = %v, want a mismatch at entry 2", c.name, d)
		}
		v := l.Judge(d)
		if (v.Mismatch != nil) != c.mismatch || v.Replace != c.replace || v.Incompatible != c.incompatible {
			t.Errorf("%s: Judge = %+v", c.name, v)
		}
	}
}

// The primary sends each sum once. If it then stays idle, a sum that arrived while the backup was
// fetching the state is the only evidence about the entries that follow that state.
func TestLiveComparesSumsThatArriveBeforeARestart(t *testing.T) {
	const replacedAt = 2
	for _, received := range [][]orderstate.OrderNum{{3}, {1, 3}, {2, 3}, {1, 2, 3}} {
		for _, differs := range []bool{false, true} {
			var primary, local Sums
			l := NewLive(1, true, 0)
			for k := orderstate.OrderNum(1); k <= 3; k++ {
				primary.Record(k, Digest{Messages: 7}, nil)
				if !slices.Contains(received, k) {
					continue
				}
				last, sums := primary.Newest(false, nil)
				if err := l.Receive(1, last, sums); err != nil {
					t.Fatal(err)
				}
			}

			adopted, _ := primary.At(replacedAt)
			local.Reset(replacedAt, adopted)
			l.RestartAfter(replacedAt)
			output := Digest{Messages: 7}
			if differs {
				output.Messages++
			}
			local.Record(3, output, nil)
			for l.HasReceived() {
				l.Check(&local)
			}
			if l.NeedsHistory() != differs || l.Covers(3) == differs {
				t.Errorf("sums at %v, differs=%t: NeedsHistory = %t, Covers(3) = %t",
					received, differs, l.NeedsHistory(), l.Covers(3))
			}
		}
	}
}

// A list of sums that was requested for an earlier mismatch may span the replaced state.
func TestLiveLocatesOnlyMismatchesAfterARestart(t *testing.T) {
	const last = 2 * MaxDigests
	var primary Sums
	for k := orderstate.OrderNum(1); k <= last; k++ {
		primary.Record(k, Digest{Messages: 7}, nil)
	}
	_, sums := primary.Newest(true, nil)
	for _, replacedAt := range []orderstate.OrderNum{last - MaxDigests + 1, last - 2, last - 1, last} {
		l := NewLive(1, true, 0)
		if err := l.Receive(1, last, sums); err != nil {
			t.Fatal(err)
		}
		var local Sums
		adopted, _ := primary.At(replacedAt)
		local.Reset(replacedAt, adopted)
		l.RestartAfter(replacedAt)
		for k := replacedAt + 1; k < last; k++ {
			local.Record(k, Digest{Messages: 7}, nil)
		}
		local.Record(last, Digest{Messages: 8}, nil) // ignored if the replaced state has that entry
		if !l.HasReceived() {
			t.Fatalf("replaced at %d: the sums were discarded", replacedAt)
		}
		_, d := l.Check(&local)
		found := d != nil
		isMisplaced := found && (d.First != last || d.Last != last)
		if found != (replacedAt < last) || isMisplaced {
			t.Errorf("replaced at %d of %d: got mismatch %v", replacedAt, last, d)
		}
	}
}

func TestQuarantineEndsOnlyWithEvidence(t *testing.T) {
	t.Parallel()
	type step = func(*Quarantine)
	d := &Mismatch{First: 5, Last: 5, Method: "a"}
	add := func(v Verdict) step {
		return func(q *Quarantine) { q.Add(Verdict{d, 7, v.Replace, v.Incompatible}) }
	}
	compared := func(k orderstate.OrderNum, equal bool) step { return func(q *Quarantine) { q.Compared(k, equal) } }
	replaced := func(k orderstate.OrderNum) step { return func(q *Quarantine) { q.Replaced(k) } }
	loaded := func(checkpoint orderstate.OrderNum) step {
		return func(q *Quarantine) { q.Load(d, d, false, checkpoint) }
	}
	found := add(Verdict{})
	incompatible := add(Verdict{Replace: true, Incompatible: true})
	for _, c := range []struct {
		name                 string
		steps                []step
		quarantined, pending bool
	}{
		{"found", []step{found}, true, true},
		{"equal", []step{found, compared(7, true)}, false, false},
		{"equal before the mismatch", []step{found, compared(4, true)}, true, true},
		{"harmless method", []step{found, compared(7, true), found}, false, true},
		{"once unequal", []step{found, compared(7, false), replaced(7), found, compared(7, true), found}, true, true},
		{"equal, but must be replaced", []step{add(Verdict{Replace: true}), compared(7, true)}, true, true},
		{"replaced too early", []step{found, replaced(6)}, true, true},
		{"incompatible", []step{incompatible, replaced(7)}, true, false},
		{"explained by an earlier mismatch", []step{found, incompatible, replaced(7)}, false, false},
		{"group adopts the build", []step{incompatible, replaced(7), (*Quarantine).AcceptRelease}, false, false},
		{"stateless", []step{func(q *Quarantine) { q.Stateless = true }, found, replaced(7)}, true, false},
		{"promoted", []step{found, func(q *Quarantine) { q.Promotions++ }}, false, true},
		{"another build replays the entry", []step{loaded(4)}, false, false},
		{"another build inherits the state", []step{loaded(5)}, true, true},
	} {
		q := new(Quarantine)
		for _, step := range c.steps {
			step(q)
		}
		if e := q.Evidence(); e.IsQuarantined() != c.quarantined || e.Pending != c.pending {
			t.Errorf("%s: evidence = %+v, want quarantined %v and pending %v", c.name, e, c.quarantined, c.pending)
		}
	}
}

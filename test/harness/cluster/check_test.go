package cluster

import (
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/understudy-rpc/understudy/test/harness/ledger"
)

func TestCheckClassifiesViolations(t *testing.T) {
	t.Parallel()
	const ms = time.Millisecond
	ok := func(call uint64, position uint64, start, end time.Duration) ledger.Call {
		return ledger.Call{Call: call, Position: position, Start: start, End: end}
	}
	failed := func(call uint64, code codes.Code, start, end time.Duration) ledger.Call {
		return ledger.Call{Call: call, Code: code, Start: start, End: end}
	}
	x := func(call uint64) ledger.Entry { return ledger.Entry{Client: "x", Call: call} }
	y := func(call uint64) ledger.Entry { return ledger.Entry{Client: "y", Call: call} }
	history := []ledger.Entry{x(1), y(1), x(2)}
	ledgers := func(change func(x, y *Ledger)) []Ledger {
		a := Ledger{Client: "x", Started: 2, Calls: []ledger.Call{ok(1, 1, 0, 1*ms), ok(2, 3, 2*ms, 3*ms)}}
		b := Ledger{Client: "y", Started: 1, Calls: []ledger.Call{ok(1, 2, 1*ms, 5*ms)}}
		if change != nil {
			change(&a, &b)
		}
		return []Ledger{a, b}
	}
	sound := Verdict{Calls: 3}
	for _, test := range []struct {
		name    string
		history []ledger.Entry
		change  func(x, y *Ledger)
		want    Verdict
	}{
		{"valid", history, nil, sound},
		{"lost at the end", history[:2], nil, Verdict{Calls: 3, Lost: 1}},
		{"lost and overwritten", []ledger.Entry{x(1), x(2), x(3)}, func(x, _ *Ledger) {
			x.Killed = true
		}, Verdict{Calls: 3, Lost: 1, Contradicted: 1}},
		{"executed twice", append(history, x(1)), nil, Verdict{Calls: 3, Duplicated: 1}},
		{"unknown and executed", history, func(_, y *Ledger) {
			y.Calls[0] = failed(1, codes.DeadlineExceeded, 1*ms, 5*ms)
		}, Verdict{Calls: 3, Failed: 1}},
		{"unknown and not executed", history, func(x, _ *Ledger) {
			x.Started, x.Calls = 3, append(x.Calls, failed(3, codes.DeadlineExceeded, 1*ms, 5*ms))
		}, Verdict{Calls: 4, Failed: 1}},
		{"refused and executed", history, func(_, y *Ledger) {
			y.Calls[0] = failed(1, codes.Unavailable, 1*ms, 5*ms)
		}, Verdict{Calls: 3, Failed: 1, Refused: 1}},
		{"never called", append(history, x(3)), nil, Verdict{Calls: 3, Stray: 1}},
		{"unreported call of a killed client", append(history, x(3)), func(x, _ *Ledger) { x.Killed = true }, sound},
		{"unknown client", append(history, ledger.Entry{Client: "z", Call: 1}), nil, Verdict{Calls: 3, Stray: 1}},
		{"out of order", history, func(x, y *Ledger) {
			x.Calls[0].Start, x.Calls[0].End = 4*ms, 5*ms
		}, Verdict{Calls: 3, Reordered: 1}},
		{"loss reported", history[:2], func(x, _ *Ledger) {
			x.Started, x.Calls = 3, append(x.Calls, failed(3, codes.DataLoss, 4*ms, 5*ms))
		}, Verdict{Calls: 4, Failed: 1, Excused: 1}},
		{"DataLoss predates the lost call", history[:2], func(x, _ *Ledger) {
			x.Started, x.Calls = 3, append(x.Calls, failed(3, codes.DataLoss, 0, 1*ms))
		}, Verdict{Calls: 4, Failed: 1, Lost: 1}},
		{"loss allowed", history[:2], func(x, _ *Ledger) { x.LossAllowed = true }, Verdict{Calls: 3, Excused: 1}},
	} {
		got := Check(test.history, ledgers(test.change))
		findings := len(got.Findings)
		got.Findings = nil
		if got.String() != test.want.String() {
			t.Errorf("%s: %v, want %v", test.name, got, test.want)
		}
		if got.OK() != (findings == 0) {
			t.Errorf("%s: OK = %v with %d findings", test.name, got.OK(), findings)
		}
	}
}

func TestCheckClassifiesChatViolations(t *testing.T) {
	t.Parallel()
	x := func(call uint64) ledger.Entry { return ledger.Entry{Client: "x", Call: call} }
	history := []ledger.Entry{x(1), x(2), x(3), x(4)}
	line := func(position, after uint64) ledger.Received {
		return ledger.Received{Member: 1, At: time.Duration(position),
			Line: ledger.Line{Position: position, After: after, Entry: x(position)}}
	}
	other := line(3, 2)
	other.Line.Entry = x(4)
	for _, test := range []struct {
		name     string
		received []ledger.Received
		lossAt   time.Duration
		want     Verdict
	}{
		{"valid", []ledger.Received{line(2, 1), line(4, 2)}, 0, Verdict{}},
		{"line skipped", []ledger.Received{line(1, 0), line(3, 2)}, 0, Verdict{Lost: 1}},
		{"line duplicated", []ledger.Received{line(1, 0), line(1, 0)}, 0, Verdict{Duplicated: 1}},
		{"wrong entry", []ledger.Received{other}, 0, Verdict{Contradicted: 1}},
		{"wrong entry, loss reported", []ledger.Received{other}, 5, Verdict{Excused: 1}},
		{"entry missing from the history", []ledger.Received{line(5, 4)}, 0, Verdict{Contradicted: 1}},
	} {
		l := Ledger{Client: "x", Killed: true, Received: test.received}
		if test.lossAt > 0 {
			l.Calls = append(l.Calls, ledger.Call{Call: 9, Code: codes.DataLoss, End: test.lossAt})
			test.want.Calls = 1
			test.want.Failed = 1
		}
		if got := Check(history, []Ledger{l}); got.String() != test.want.String() {
			t.Errorf("%s: %v, want %v", test.name, got, test.want)
		}
	}
}

func TestLongest(t *testing.T) {
	t.Parallel()
	l := []Ledger{{Calls: []ledger.Call{{Start: 0, End: 9}, {Start: 10, End: 15}, {Start: 14, End: 16},
		{Start: 30, End: 90}}}}
	if got := Longest(l, 12, 20); got != 5 {
		t.Errorf("Longest = %v, want 5", got)
	}
	if got := Longest(l, 17, 20); got != 0 {
		t.Errorf("Longest = %v, want 0", got)
	}
}

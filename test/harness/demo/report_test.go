package demo

import (
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
)

// newFailover builds a failover from times in milliseconds.
func newFailover(from, to string, epoch uint64, suspected, elected, serving int) failover {
	return failover{From: from, To: to, Epoch: epoch, Suspected: at(suspected), Elected: at(elected),
		Serving: at(serving)}
}

func TestRowsMatchKillsWithFailovers(t *testing.T) {
	t.Parallel()
	no := unknownDuration
	for _, c := range []struct {
		name      string
		kills     []kill
		failovers []failover
		want      []row
	}{
		{name: "nothing happened", want: []row{}},
		{name: "a kill and its failover",
			kills: []kill{{"a", at(3000)}}, failovers: []failover{newFailover("a", "b", 9, 3012, 3016, 3025)},
			want: []row{{at(3000), "a", "b", 9, ms(12), ms(4), ms(9), timedCall{}}}},
		{name: "reports are sorted and deduplicated",
			kills: []kill{{"a", at(3000)}, {"b", at(6000)}},
			failovers: []failover{
				newFailover("b", "a", 30, 6001, 6002, 6003), newFailover("a", "b", 9, 3001, 3003, 3006),
				newFailover("b", "a", 30, 6001, 6002, 6003),
			},
			want: []row{
				{at(3000), "a", "b", 9, ms(1), ms(2), ms(3), timedCall{}},
				{at(6000), "b", "a", 30, ms(1), ms(1), ms(1), timedCall{}},
			}},
		{name: "kill without a failover",
			kills: []kill{{"a", at(3000)}},
			want:  []row{{at(3000), "a", "", 0, no, no, no, timedCall{}}}},
		{name: "failover without a kill",
			failovers: []failover{newFailover("a", "b", 9, 3012, 3016, 3025)},
			want:      []row{{at(3012), "-", "b", 9, no, ms(4), ms(9), timedCall{}}}},
		{name: "kill does not match an earlier failover",
			kills:     []kill{{"a", at(3000)}},
			failovers: []failover{newFailover("a", "b", 9, 2000, 2001, 2002)},
			want: []row{
				{at(2000), "-", "b", 9, no, ms(1), ms(1), timedCall{}},
				{at(3000), "a", "", 0, no, no, no, timedCall{}},
			}},
		{name: "kill matches the next failover after an incomplete takeover",
			kills: []kill{{"c", at(3000)}},
			failovers: []failover{newFailover("a", "b", 9, 3040, 3050, 3060),
				newFailover("b", "a", 12, 3100, 3101, 3102)},
			want: []row{
				{at(3000), "c", "b", 9, ms(40), ms(10), ms(10), timedCall{}},
				{at(3100), "-", "a", 12, no, ms(1), ms(1), timedCall{}},
			}},
		{name: "kill matches only one failover",
			kills: []kill{{"a", at(3000)}},
			failovers: []failover{newFailover("c", "a", 8, 1000, 1001, 1002),
				newFailover("a", "b", 9, 3001, 3002, 3003), newFailover("b", "c", 10, 4000, 4001, 4002)},
			want: []row{
				{at(1000), "-", "a", 8, no, ms(1), ms(1), timedCall{}},
				{at(3000), "a", "b", 9, ms(1), ms(1), ms(1), timedCall{}},
				{at(4000), "-", "c", 10, no, ms(1), ms(1), timedCall{}},
			}},
		{name: "repeated kills of one replica",
			kills: []kill{{"a", at(3000)}, {"a", at(9000)}},
			failovers: []failover{newFailover("a", "b", 9, 3001, 3002, 3003),
				newFailover("a", "b", 20, 9001, 9002, 9003)},
			want: []row{
				{at(3000), "a", "b", 9, ms(1), ms(1), ms(1), timedCall{}},
				{at(9000), "a", "b", 20, ms(1), ms(1), ms(1), timedCall{}},
			}},
		{name: "a failover follows the latest kill before it",
			kills:     []kill{{"a", at(3000)}, {"a", at(9000)}},
			failovers: []failover{newFailover("a", "b", 20, 9001, 9002, 9003)},
			want: []row{
				{at(3000), "a", "", 0, no, no, no, timedCall{}},
				{at(9000), "a", "b", 20, ms(1), ms(1), ms(1), timedCall{}},
			}},
		{name: "primary suspected just before the kill",
			kills: []kill{{"a", at(3000)}}, failovers: []failover{newFailover("a", "b", 9, 2999, 3016, 3025)},
			want: []row{{at(3000), "a", "b", 9, 0, ms(17), ms(9), timedCall{}}}},
		{name: "unknown detection time",
			kills:     []kill{{"a", at(3000)}},
			failovers: []failover{{From: "a", To: "b", Epoch: 9, Elected: at(3016), Serving: at(3025)}},
			want:      []row{{at(3000), "a", "b", 9, no, no, ms(9), timedCall{}}}},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Parallel()
			if diff := cmp.Diff(c.want, rows(c.kills, c.failovers), cmp.AllowUnexported(row{})); diff != "" {
				t.Error(diff)
			}
		})
	}
}

func TestPrintTable(t *testing.T) {
	t.Parallel()
	var b strings.Builder
	printTable(&b, at(0), "killed", []row{
		{at(3000), "a", "b", 9, ms(12), ms(4), 9400 * time.Microsecond, timedCall{at(2999), ms(41)}},
		{at(16040), "-", "a", 1234, unknownDuration, ms(4), ms(9), timedCall{at(17140), ms(1041)}},
		{at(18000), "a", "", 0, unknownDuration, unknownDuration, unknownDuration, timedCall{}},
	})
	want := `
      at  killed successor  epoch   detection   election   takeover    slowest  started
   3.0 s  a      b              9     12.0 ms     4.0 ms     9.4 ms    41.0 ms  before
  16.0 s  -      a           1234           -     4.0 ms     9.0 ms  1041.0 ms  1.1 s after
  18.0 s  a      none           -           -          -          -     0.0 ms  -
`
	if diff := cmp.Diff(strings.TrimPrefix(want, "\n"), b.String()); diff != "" {
		t.Error(diff)
	}
}

func TestOutcomeFormatsResultLine(t *testing.T) {
	t.Parallel()
	gap := func(tookOver string, ms int) row {
		return row{successor: tookOver, longest: timedCall{Took: time.Duration(ms) * time.Millisecond}}
	}
	for _, c := range []struct {
		tally   Tally
		verdict Verdict
		table   []row
		want    string
		ok      bool
	}{
		{want: "calls=0 failed=0 lost=0 duplicated=0 failovers=0 gap_p50_ms=0 gap_max_ms=0", ok: true},
		{tally: Tally{Calls: 9000}, table: []row{gap("a", 30), gap("b", 10), gap("a", 20)},
			want: "calls=9000 failed=0 lost=0 duplicated=0 failovers=3 gap_p50_ms=20 gap_max_ms=30", ok: true},
		{tally: Tally{Calls: 9000}, table: []row{gap("a", 40), gap("b", 10), gap("", 9999), gap("a", 20), gap("a", 30)},
			want: "calls=9000 failed=0 lost=0 duplicated=0 failovers=4 gap_p50_ms=20 gap_max_ms=40", ok: true},
		{tally: Tally{Calls: 9000, Failed: 3}, table: []row{gap("b", 7)},
			want: "calls=9000 failed=3 lost=0 duplicated=0 failovers=1 gap_p50_ms=7 gap_max_ms=7"},
		{verdict: Verdict{Lost: 4}, want: "calls=0 failed=0 lost=4 duplicated=0 failovers=0 gap_p50_ms=0 gap_max_ms=0"},
		{verdict: Verdict{Duplicated: 5},
			want: "calls=0 failed=0 lost=0 duplicated=5 failovers=0 gap_p50_ms=0 gap_max_ms=0"},
		{table: []row{{successor: "a"}},
			want: "calls=0 failed=0 lost=0 duplicated=0 failovers=1 gap_p50_ms=0 gap_max_ms=0", ok: true},
		{table: []row{{successor: "a", longest: timedCall{Took: 1500 * time.Microsecond}}},
			want: "calls=0 failed=0 lost=0 duplicated=0 failovers=1 gap_p50_ms=2 gap_max_ms=2", ok: true},
	} {
		o := newOutcome(c.tally, c.verdict, c.table)
		if got := o.String(); got != c.want {
			t.Errorf("got  %s\nwant %s", got, c.want)
		}
		if o.ok() != c.ok {
			t.Errorf("%s: ok() = %v, want %v", c.want, o.ok(), c.ok)
		}
	}
}

func TestPrintFailuresAndFindings(t *testing.T) {
	t.Parallel()
	var b strings.Builder
	Tally{Failures: map[string]Failure{"Unknown": {1, "one"}, "DataLoss": {12, "lost"}}}.Print(&b)
	Verdict{Findings: []string{"this", "that"}, More: 3}.Print(&b)
	want := "failed: 12 with DataLoss, first error: lost\nfailed: 1 with Unknown, first error: one\n" +
		"this\nthat\nand 3 more findings\n"
	if diff := cmp.Diff(want, b.String()); diff != "" {
		t.Error(diff)
	}
}

func TestStatsLine(t *testing.T) {
	t.Parallel()
	for want, s := range map[string][2]stats{
		"  1s    8232 calls/s":           {{at(0), 0, 0}, {at(1000), 8232, 0}},
		" 12s    4000 calls/s, 3 failed": {{at(11000), 1000, 2}, {at(11500), 3000, 5}},
		"  0s       0 calls/s":           {{at(0), 0, 0}, {at(0), 7, 0}},
	} {
		if got := statsLine(at(0), s[0], s[1]); got != want {
			t.Errorf("got  %q\nwant %q", got, want)
		}
	}
}

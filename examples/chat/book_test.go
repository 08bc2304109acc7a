package main

import (
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/understudy-rpc/understudy/examples/internal/demo"
)

func TestBookFindsWhatIsAmiss(t *testing.T) {
	t.Parallel()
	hello := func(number uint64) heard { return heard{number, "hello"} }
	for _, c := range []struct {
		claim    string
		ada, ben []heard
		want     demo.Verdict
	}{
		{claim: "all is well", ada: []heard{hello(1), hello(2), hello(3)}, ben: []heard{hello(2), hello(3), hello(4)}},
		{claim: "a line is missing", ada: []heard{hello(1), hello(4)}, want: demo.Verdict{Lost: 2,
			Findings: []string{`lobby, ada: after line 1 comes "4 01:00:00 ben: hello"`}}},
		{claim: "a line comes twice", ada: []heard{hello(1), hello(2), hello(2)}, want: demo.Verdict{Duplicated: 1,
			Findings: []string{`lobby, ada: after line 2 comes "2 01:00:00 ben: hello"`}}},
		{claim: "they have heard different things", ada: []heard{hello(7)}, ben: []heard{{7, "what?"}},
			want: demo.Verdict{Lost: 1,
				Findings: []string{`lobby: ben has heard "7 01:00:00 ben: what?", others "7 01:00:00 ben: hello"`}}},
	} {
		b := newBook()
		b.hearsAll("ada", c.ada)
		b.hearsAll("ben", c.ben)
		if diff := cmp.Diff(c.want, b.verdict()); diff != "" {
			t.Errorf("%s: %s", c.claim, diff)
		}
	}
}

// heard is a line's number and text.
type heard struct {
	number uint64
	text   string
}

func (b *book) hearsAll(who string, all []heard) {
	next := uint64(0)
	for _, h := range all {
		l := line("ben", h.text)
		l.Number = h.number
		next = b.hears(who, "lobby", l, next)
	}
}

func TestJudgeComparesReplicas(t *testing.T) {
	t.Parallel()
	replicas := map[string]map[string][]string{
		"a": {"lobby": {"1 x", "2 y"}},
		"b": {"lobby": {"1 x", "2 y"}},
		"c": {"lobby": {"1 x"}, "garden": {"1 z"}},
	}
	want := demo.Verdict{Lost: 3, Findings: []string{"found before",
		`garden: c has 1 lines, the last is "1 z"; a has 0, the last is ""`,
		`lobby: c has 1 lines, the last is "1 x"; a has 2, the last is "2 y"`,
	}}
	got := judge(demo.Verdict{Lost: 1, Findings: []string{"found before"}}, replicas, "a")
	if diff := cmp.Diff(want, got); diff != "" {
		t.Error(diff)
	}
}

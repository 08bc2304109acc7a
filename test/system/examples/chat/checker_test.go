package main

import (
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/understudy-rpc/understudy/examples/chat/chatpb"
	"github.com/understudy-rpc/understudy/test/harness/demo"
)

func TestCheckerDetectsInconsistentLines(t *testing.T) {
	t.Parallel()
	hello := func(number uint64) receivedLine { return receivedLine{number, "hello"} }
	for _, c := range []struct {
		name     string
		ada, ben []receivedLine
		want     demo.Verdict
	}{
		{name: "consistent", ada: []receivedLine{hello(1), hello(2), hello(3)},
			ben: []receivedLine{hello(2), hello(3), hello(4)}},
		{name: "a line is missing", ada: []receivedLine{hello(1), hello(4)}, want: demo.Verdict{Lost: 2,
			Findings: []string{`lobby, ada: after line 1 received "4 01:00:00 ben: hello"`}}},
		{name: "a line is duplicated", ada: []receivedLine{hello(1), hello(2), hello(2)},
			want: demo.Verdict{Duplicated: 1,
				Findings: []string{`lobby, ada: after line 2 received "2 01:00:00 ben: hello"`}}},
		{name: "guests receive different text", ada: []receivedLine{hello(7)}, ben: []receivedLine{{7, "what?"}},
			want: demo.Verdict{Lost: 1,
				Findings: []string{`lobby: ben received "7 01:00:00 ben: what?", others "7 01:00:00 ben: hello"`}}},
	} {
		check := newChecker()
		check.observeAll("ada", c.ada)
		check.observeAll("ben", c.ben)
		if diff := cmp.Diff(c.want, check.verdict()); diff != "" {
			t.Errorf("%s: %s", c.name, diff)
		}
	}
}

type receivedLine struct {
	number uint64
	text   string
}

func (c *checker) observeAll(name string, all []receivedLine) {
	next := uint64(0)
	for _, received := range all {
		l := line("ben", received.text)
		l.Number = received.number
		next = c.observe(name, "lobby", l, next)
	}
}

func TestVerifyComparesReplicas(t *testing.T) {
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
	got := verify(demo.Verdict{Lost: 1, Findings: []string{"found before"}}, replicas, "a")
	if diff := cmp.Diff(want, got); diff != "" {
		t.Error(diff)
	}
}

func line(name, text string) *chatpb.Line {
	return &chatpb.Line{At: &timestamppb.Timestamp{Seconds: 3600}, Name: name, Text: text}
}

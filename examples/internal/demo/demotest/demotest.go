// Package demotest tests examples by playing them.
package demotest

import (
	"context"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/examples/internal/demo"
)

// script is where a play writes. It ends the play when all that it awaits is there.
type script struct {
	strings.Builder
	awaits []*regexp.Regexp
	end    func()
}

func (s *script) Write(b []byte) (int, error) {
	n, err := s.Builder.Write(b)
	if !slices.ContainsFunc(s.awaits, func(r *regexp.Regexp) bool { return !r.MatchString(s.String()) }) {
		s.end()
	}
	return n, err
}

var lastLine = regexp.MustCompile(
	`\ncalls=([0-9]+) failed=([0-9]+) lost=([0-9]+) duplicated=([0-9]+) ` +
		`failovers=([0-9]+) gap_p50_ms=[0-9]+ gap_max_ms=[0-9]+\n$`,
)

// back finds that a group's first victim is in-sync again after its failover: a line of the seconds
// says so, or the next primary is killed, which happens only to a whole group.
func back(names string) *regexp.Regexp {
	one := "[" + strings.ReplaceAll(names, " ", "") + "]"
	tookOver, restarted := one+" took over from ", one+" is started again"
	return regexp.MustCompile(fmt.Sprintf(`(?s)(%s.*%s|%s.*%s).*( in-sync %s\b| kill -9 %s)`,
		tookOver, restarted, restarted, tookOver, names, one))
}

// Survives plays with real processes, three replicas of each group among them, until each group's
// primary was killed and has come back, and fails the test if anything is amiss. The test binary is
// to be the example's program, too, for the subcommands that the play starts.
func Survives(t *testing.T, p *demo.Play) {
	t.Helper()
	if testing.Short() {
		t.Skip("starts an etcd and four processes or more")
	}
	early, end := context.WithCancel(t.Context())
	defer end()
	out := &script{awaits: []*regexp.Regexp{back("a b c")}, end: end}
	if p.Behind != "" {
		out.awaits = append(out.awaits, back("d e f"))
	}
	ok, err := p.Run(t.Context(), early, out)
	if err != nil || !ok {
		t.Errorf("ok %v, %v", ok, err)
	}
	m := lastLine.FindStringSubmatch(out.String())
	if m == nil || m[1] == "0" || m[2] != "0" || m[3] != "0" || m[4] != "0" || m[5] == "0" {
		t.Errorf("the last line is %q", m)
	}
	t.Log(out.String())
}

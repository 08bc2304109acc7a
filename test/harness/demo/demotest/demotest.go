// Package demotest runs an example's demo as a test.
package demotest

import (
	"context"
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/test/harness/demo"
)

// outputWatcher collects a demo's output and calls stop once the pattern matches it.
type outputWatcher struct {
	strings.Builder
	pattern *regexp.Regexp
	stop    func()
}

func (w *outputWatcher) Write(b []byte) (int, error) {
	n, err := w.Builder.Write(b)
	if w.pattern.MatchString(w.String()) {
		w.stop()
	}
	return n, err
}

var resultLine = regexp.MustCompile(
	`\ncalls=([0-9]+) failed=([0-9]+) lost=([0-9]+) duplicated=([0-9]+) ` +
		`failovers=([0-9]+) gap_p50_ms=[0-9]+ gap_max_ms=[0-9]+\n$`,
)

// rejoinPattern matches output in which the group's first killed primary is in-sync again. The
// evidence is either a progress line or the next kill, which requires all replicas to be in-sync.
func rejoinPattern(names string) *regexp.Regexp {
	one := "[" + strings.ReplaceAll(names, " ", "") + "]"
	tookOver := one + " took over from "
	restarted := one + " restarted"
	return regexp.MustCompile(fmt.Sprintf(`(?s)(%s.*%s|%s.*%s).*( in-sync %s\b| kill -9 %s)`,
		tookOver, restarted, restarted, tookOver, names, one))
}

// CheckFailover runs the demo, with three replica processes, until the primary has been killed and
// has rejoined. It fails the test if any call failed, was lost or was duplicated. The caller's
// TestMain must run the example's subcommands, because the demo re-executes the test binary.
func CheckFailover(t *testing.T, runner *demo.Runner) {
	t.Helper()
	if testing.Short() {
		t.Skip("starts etcd and four processes or more")
	}
	interrupt, end := context.WithCancel(t.Context())
	defer end()
	out := &outputWatcher{pattern: rejoinPattern("a b c"), stop: end}
	ok, err := runner.Run(t.Context(), interrupt, out)
	if err != nil || !ok {
		t.Errorf("Run() = %v, %v; want true, nil", ok, err)
	}
	m := resultLine.FindStringSubmatch(out.String())
	if m == nil || m[1] == "0" || m[2] != "0" || m[3] != "0" || m[4] != "0" || m[5] == "0" {
		t.Errorf("result line = %q, want some calls, a failover and no errors", m)
	}
	t.Log(out.String())
}

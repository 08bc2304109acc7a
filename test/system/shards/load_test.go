//go:build unix

package shards

import (
	"bufio"
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"
)

var loadLines = flag.Int("lines", 4000, "the number of lines in the files of TestLoad")

// TestLoad loads files with understudyctl call, and follows its advice after each failure. Append
// shows in its row how often it was executed.
func TestLoad(t *testing.T) {
	t.Run("sequential", func(t *testing.T) { testLoad(t, 1) })
	t.Run("parallel", func(t *testing.T) { testLoad(t, 64) })
}

func testLoad(t *testing.T, parallel int) {
	c := newDeployment(t)
	c.startGroups("shop.s1", "shop.s2")
	c.want(0, "", "shards init shop --yes")

	// On a busy machine, backups that are merely starved would otherwise count as failed.
	c.want(0, "", "set-failure-timeout shop.s1 5s --timeout 30s")
	c.want(0, "", "set-failure-timeout shop.s2 5s --timeout 30s")
	c.awaitInSync("shop.s1", "shop.s2")

	lines := make([]string, *loadLines)
	for i := range lines {
		lines[i] = fmt.Sprintf(`{"name": "tenant-%d", "defaultValue": "once"}`, i)
	}
	args := fmt.Sprintf("call shop Append - --timeout 30s --parallel %d", parallel)

	// The service refuses the first of these lines, and the command the second.
	refused, malformed := len(lines)/2, 3*len(lines)/4
	good := slices.Clone(lines)
	lines[refused] = `{"name": "", "defaultValue": "once"}`
	lines[malformed] = `{"name": "trunc`

	report := c.load(args, lines, func(*os.Process) {
		primary := c.Read("shop.s1").Primary.Name
		c.replicas["shop.s1"][primary].KillAndWait()
		delete(c.replicas["shop.s1"], primary) // the test expects that exit
	})
	skip := c.advice(report, fmt.Sprintf("line %d: InvalidArgument", refused+1))
	lines[refused] = good[refused]

	report = c.load(args+skip, lines, func(p *os.Process) { c.must(p.Signal(os.Interrupt)) })
	skip = c.advice(report, "interrupted")

	report = c.load(args+skip, lines, nil)
	skip = c.advice(report, fmt.Sprintf("line %d: invalid character", malformed+1))

	report = c.load(args+skip, good, nil)
	if report != "" {
		t.Fatal(report)
	}
	c.wantEachRowOnce(len(lines))
}

// load runs understudyctl with a file of lines as its input, and returns its standard error. It
// calls disturb, unless that is nil, after a twentieth of the lines have got their responses.
func (c *deployment) load(args string, lines []string, disturb func(*os.Process)) string {
	path := filepath.Join(c.t.TempDir(), "input.jsonl")
	c.must(os.WriteFile(path, []byte(strings.Join(lines, "\n")), 0o600))
	file, err := os.Open(path)
	c.must(err)
	defer file.Close()

	var report strings.Builder
	cmd := c.command(args)
	cmd.Stdin = file
	cmd.Stderr = &report
	out, err := cmd.StdoutPipe()
	c.must(err)
	start := time.Now()
	c.must(cmd.Start())

	calls := 0
	for responses := bufio.NewScanner(out); responses.Scan(); {
		calls++
		if calls == len(lines)/20 && disturb != nil {
			disturb(cmd.Process)
		}
	}
	if err := cmd.Wait(); (err != nil) != (report.Len() > 0) {
		c.t.Fatalf("%s: the result %v contradicts the report %q", args, err, &report)
	}
	c.t.Logf("%s: %d calls, %.0f a second\n%s", args, calls, float64(calls)/time.Since(start).Seconds(), &report)
	return report.String()
}

// advice checks that a report names cause, and returns the flag with which it says to continue.
func (c *deployment) advice(report, cause string) string {
	c.t.Helper()
	match := regexp.MustCompile(`repeat the command with( --skip \S+)\n`).FindStringSubmatch(report)
	if match == nil || !strings.HasPrefix(report, "understudyctl: "+cause) || strings.Contains(report, "May have") {
		c.t.Fatalf("want a report of %q without unknown outcomes, got:\n%s", cause, report)
	}
	return match[1]
}

func (c *deployment) wantEachRowOnce(want int) {
	c.t.Helper()
	out, err := c.command("scan shop rows --limit 0 --timeout 30s").Output()
	c.must(err)

	seen := map[string]bool{}
	for line := range strings.Lines(string(out)) {
		var r struct{ Key, Value string }
		c.must(json.Unmarshal([]byte(line), &r))
		if seen[r.Key] || r.Value != "once " {
			c.t.Fatalf("the row is repeated, or its call was: %s", line)
		}
		seen[r.Key] = true
	}
	if len(seen) != want {
		c.t.Fatalf("scan has returned %d rows, want %d", len(seen), want)
	}
}

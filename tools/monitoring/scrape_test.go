package monitoring

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/model/textparse"
	"github.com/prometheus/prometheus/promql/parser"
)

// The greeter declares no migration or task, has no archive or mirror, and does not use
// server.Main. Package server tests the metrics of the last two.
var absent = []string{
	"understudy_server_refused_connections_total", "understudy_replica_tasks_lag_seconds",
	"understudy_replica_migration_failing", "understudy_replica_mirror_target_timestamp_seconds",
	"understudy_mirror_position_timestamp_seconds", "understudy_mirror_last_poll_timestamp_seconds",
	"understudy_replica_archive_lag_seconds", "understudy_replica_archive_failing",
	"understudy_replica_archive_gaps_total", "understudy_replica_archive_failed_audits_total",
}

// Every alert and dashboard query must parse, and must select series that the greeter demo exports
// while its primaries are killed.
func TestGreeterExportsQueriedMetrics(t *testing.T) {
	t.Parallel()
	missing := map[string][]*labels.Matcher{} // keyed by alert or panel, and selector
	addSelectors := func(where, query string) {
		expr, err := parse.ParseExpr(query)
		if err != nil {
			t.Errorf("%s: %v", where, err)
			return
		}
		parser.Inspect(expr, func(n parser.Node, _ []parser.Node) error {
			if s, ok := n.(*parser.VectorSelector); ok && !slices.Contains(absent, s.Name) {
				missing[where+": "+s.String()] = s.LabelMatchers
			}
			return nil
		})
	}
	for _, r := range alerts(t) {
		addSelectors(r.Alert, r.Expr)
	}
	for title, of := range queries(t) {
		for _, q := range of {
			addSelectors(title, q)
		}
	}
	if len(missing) < 20 {
		t.Fatalf("found %d selectors, want at least 20", len(missing))
	}

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	ports := startGreeter(ctx, t)
	for len(missing) > 0 && ctx.Err() == nil {
		for _, port := range ports {
			for _, series := range scrape(ctx, t, port) {
				for what, matchers := range missing {
					if matches(series, matchers) {
						delete(missing, what)
					}
				}
			}
		}
		select {
		case <-time.After(200 * time.Millisecond):
		case <-ctx.Done():
		}
	}
	for what := range missing {
		t.Errorf("the greeter exports no series for %s", what)
	}
}

func matches(series labels.Labels, matchers []*labels.Matcher) bool {
	for _, m := range matchers {
		if !m.Matches(series.Get(m.Name)) {
			return false
		}
	}
	return true
}

// startGreeter runs the greeter demo with periodic failovers, and returns the metrics ports of its
// client and replicas.
func startGreeter(ctx context.Context, t *testing.T) (ports []int) {
	t.Helper()
	binary := filepath.Join(t.TempDir(), "greeter")
	build := exec.CommandContext(ctx, "go", "-C", "../../examples/greeter", "build", "-o", binary, ".")
	if out, err := build.CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	first := freePorts(t, 4)
	ctx, stop := context.WithCancel(ctx)
	var out strings.Builder
	run := exec.CommandContext(ctx, binary, "--duration", "1m", "--kill-every", "2s", "--callers", "2",
		"--metrics", fmt.Sprintf("127.0.0.1:%d", first))
	run.Stdout = &out
	run.Stderr = &out
	run.Cancel = func() error { return run.Process.Signal(os.Interrupt) } // lets the demo stop its child processes
	run.WaitDelay = 20 * time.Second
	if err := run.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		stop()
		_ = run.Wait()
		if t.Failed() {
			t.Log(out.String())
		}
	})
	return []int{first, first + 1, first + 2, first + 3}
}

// freePorts returns the first of n consecutive free ports.
func freePorts(t *testing.T, n int) int {
	t.Helper()
	for range 100 {
		first := 0
		var held []net.Listener
		for i := range n {
			lis, err := net.Listen("tcp", fmt.Sprintf("127.0.0.1:%d", first+min(first, 1)*i))
			if err != nil {
				break
			}
			held = append(held, lis)
			if i == 0 {
				first = lis.Addr().(*net.TCPAddr).Port
			}
		}
		for _, lis := range held {
			lis.Close()
		}
		if len(held) == n && first+n < 65000 {
			return first
		}
	}
	t.Fatal("found no consecutive free ports")
	return 0
}

// scrape returns the series exported on port, or nil if the process is down.
func scrape(ctx context.Context, t *testing.T, port int) (found []labels.Labels) {
	t.Helper()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, fmt.Sprintf("http://127.0.0.1:%d/metrics", port), nil)
	if err != nil {
		t.Fatal(err)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return nil
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err != nil {
		return nil // the process was killed during the scrape
	}
	p := textparse.NewPromParser(body, labels.NewSymbolTable(), false)
	for {
		switch entry, err := p.Next(); {
		case errors.Is(err, io.EOF):
			return found
		case err != nil:
			t.Fatal(err)
		case entry == textparse.EntrySeries:
			var series labels.Labels
			p.Labels(&series)
			found = append(found, series)
		}
	}
}

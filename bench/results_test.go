package main

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"gonum.org/v1/plot/plotter"
)

func TestWriteSectionPreservesOthers(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	for _, s := range []struct{ name, body string }{{"failover", "## F\n"}, {"peers", "## P\n\nold\n"},
		{"peers", "## P\n\nnew\n"}} {
		if err := writeSection(dir, s.name, s.body); err != nil {
			t.Fatal(err)
		}
	}
	got, err := os.ReadFile(filepath.Join(dir, resultsFile))
	if err != nil {
		t.Fatal(err)
	}
	want := resultsHeader +
		"\n<!-- begin peers -->\n## P\n\nnew\n<!-- end peers -->\n\n<!-- begin failover -->\n## F\n<!-- end " +
		"failover -->\n"
	if string(got) != want {
		t.Errorf("got\n%s\nwant\n%s", got, want)
	}
}

func TestChart(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	c := chart{title: "a title", x: "x", y: "y", logX: true, logY: true,
		lines: []line{{"one", plotter.XYs{{X: 1, Y: 10}, {X: 10, Y: 20}}}, {"none", nil}}}
	for name, steps := range map[string]bool{"points.svg": false, "steps.svg": true} {
		c.steps = steps
		if err := c.write(dir, name); err != nil {
			t.Fatal(err)
		}
		b, err := os.ReadFile(filepath.Join(dir, plotsDir, name))
		if err != nil || !strings.Contains(string(b), "a title") || !strings.Contains(string(b), "one") {
			t.Errorf("%s: got %d bytes, %v; want an SVG with the title and legend", name, len(b), err)
		}
	}
}

// Logarithmic charts with one point or none must render without error.
func TestSparseCharts(t *testing.T) {
	t.Parallel()
	for name, lines := range map[string][]line{"none.svg": nil, "empty.svg": {{"empty", nil}},
		"one.svg": {{"one", plotter.XYs{{X: 1, Y: 1}}}}, "zero.svg": {{"zero", plotter.XYs{{X: 0, Y: 0}}}}} {
		if err := (chart{logX: true, logY: true, lines: lines}).write(t.TempDir(), name); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestLogTicks(t *testing.T) {
	t.Parallel()
	var labels []string
	for _, tick := range logTicks(3, 260) {
		labels = append(labels, tick.Label)
	}
	if got := strings.Join(labels, " "); got != "5 10 20 50 100 200" {
		t.Errorf("tick labels = %q, want 5 10 20 50 100 200", got)
	}
}

// Renders a suite's section of RESULTS.md from synthetic measurements.
func TestWriteSuite(t *testing.T) {
	t.Parallel()
	cfg := suiteConfig{suite: suites[0], dir: t.TempDir(), window: time.Second,
		delay: time.Millisecond}
	cfg.systems = []string{"reflected", "hashicorp"}
	var reports []*report
	for _, p := range cfg.phases {
		r := &report{Config: p.config(cfg), Notes: []string{"a\nnote"}}
		for _, callers := range p.callers {
			for i, s := range cfg.systems {
				at := func(system string, p50 time.Duration) window {
					return window{System: system, Callers: callers,
						loadReport: loadReport{Calls: 1, Elapsed: time.Second,
							P50: p50 + 2*r.Config.Delay}, Client: usage{User: p50}}
				}
				plain := at("plain", 200*time.Microsecond)
				r.Rounds = append(r.Rounds, round{0, plain, at(s, time.Duration(i+1)*300*time.Microsecond), plain})
			}
		}
		reports = append(reports, r)
	}
	if err := cfg.write(&conditions{}, reports); err != nil {
		t.Fatal(err)
	}
	got, err := os.ReadFile(filepath.Join(cfg.dir, resultsFile))
	if err != nil {
		t.Fatal(err)
	}
	for _, part := range []string{
		"### Five replicas\n\n5 replicas", "- a note\n", "| 256 callers | plain | reflected | hashicorp |",
		"| × hashicorp/raft |  | 0.50 | 1.00 |",
		"Plain gRPC's p50 at 1 caller is 2200 µs with the delay and 200 µs without: 2000 µs more, for an added " +
			"round-trip time of 2000 µs.", "](plots/cpu.svg)",
	} {
		if !strings.Contains(string(got), part) {
			t.Errorf("%q is missing from\n%s", part, got)
		}
	}
}

package report

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"gonum.org/v1/plot/plotter"
)

func TestWriteSectionPreservesOthers(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	for _, s := range []struct{ name, body string }{{"failover", "## F\n"}, {"peers", "## P\n\nold\n"},
		{"peers", "## P\n\nnew\n"}} {
		if err := WriteSection(dir, s.name, s.body); err != nil {
			t.Fatal(err)
		}
	}
	got, err := os.ReadFile(filepath.Join(dir, ResultsFile))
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
	c := Chart{Title: "a title", X: "x", Y: "y", LogX: true, LogY: true,
		Lines: []Line{{Name: "one", Points: plotter.XYs{{X: 1, Y: 10}, {X: 10, Y: 20}}}, {Name: "none"}}}
	for name, steps := range map[string]bool{"points.svg": false, "steps.svg": true} {
		c.Steps = steps
		if err := c.Write(dir, name); err != nil {
			t.Fatal(err)
		}
		b, err := os.ReadFile(filepath.Join(dir, PlotsDir, name))
		if err != nil || !strings.Contains(string(b), "a title") || !strings.Contains(string(b), "one") {
			t.Errorf("%s: got %d bytes, %v; want an SVG with the title and legend", name, len(b), err)
		}
	}
}

// Logarithmic charts with one point or none must render without error.
func TestSparseCharts(t *testing.T) {
	t.Parallel()
	for name, lines := range map[string][]Line{"none.svg": nil, "empty.svg": {{Name: "empty"}},
		"one.svg":  {{Name: "one", Points: plotter.XYs{{X: 1, Y: 1}}}},
		"zero.svg": {{Name: "zero", Points: plotter.XYs{{X: 0, Y: 0}}}}} {
		if err := (Chart{LogX: true, LogY: true, Lines: lines}).Write(t.TempDir(), name); err != nil {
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

func TestWriteRows(t *testing.T) {
	t.Parallel()
	var got bytes.Buffer
	err := WriteRows(&got, "reflected", []Row{
		{"CPU", 20, "×%.1f", []float64{3, 1, 2}, 2},
		{"time", 0, "%.0f", []float64{301}, 300},
		{"rate", 5, "×%.2f", []float64{0.5}, 0},
	})
	if err != nil {
		t.Fatal(err)
	}
	for i, want := range []string{"plain reflected goal", "CPU 20.0 ×2.0 (×1.0 - ×3.0) ≤ ×2.0: met",
		"time - 301 (301 - 301) ≤ 300: MISSED", "rate 5.00 ×0.50 (×0.50 - ×0.50)"} {
		if line := strings.Split(got.String(), "\n")[i]; strings.Join(strings.Fields(line), " ") != want {
			t.Errorf("table row = %q, want %q", line, want)
		}
	}
}

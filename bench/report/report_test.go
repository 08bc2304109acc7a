package report

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"gonum.org/v1/plot/plotter"
)

func TestReplaceSectionPreservesTheRest(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "page.md")
	if err := os.WriteFile(path, []byte("before\n<!-- begin a -->old<!-- end a -->\nafter"), 0o644); err != nil {
		t.Fatal(err)
	}
	if err := ReplaceSection(path, "b", "new"); err == nil {
		t.Error("a section without markers was accepted")
	}
	if err := ReplaceSection(path, "a", "new"); err != nil {
		t.Fatal(err)
	}

	got, err := os.ReadFile(path)
	if want := "before\n<!-- begin a -->\nnew\n<!-- end a -->\nafter"; err != nil || string(got) != want {
		t.Errorf("got %q, %v; want %q", got, err, want)
	}
}

func TestChart(t *testing.T) {
	t.Parallel()
	path := filepath.Join(t.TempDir(), "chart.svg")
	c := Chart{Title: "a title", X: "x", Y: "y",
		Lines: []Line{{Name: "first", Points: plotter.XYs{{X: 1, Y: 10}, {X: 10, Y: 20}}}, {Name: "empty"}}}
	if err := c.WriteFile(path); err != nil {
		t.Fatal(err)
	}

	b, err := os.ReadFile(path)
	if err != nil || !strings.Contains(string(b), "a title") || !strings.Contains(string(b), "first") {
		t.Errorf("got %d bytes, %v; want an SVG with the title and legend", len(b), err)
	}
}

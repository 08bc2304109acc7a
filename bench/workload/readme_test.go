package workload

import (
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/report"
)

// runBriefly runs a benchmark with the given flags, and returns its figures.
func runBriefly(t *testing.T, command cli.Command, flags string) *figures {
	t.Helper()
	if testing.Short() {
		t.Skip("starts etcd and many processes")
	}
	var output strings.Builder
	if err := command(strings.Fields(flags), &output, t.Output()); err != nil {
		t.Fatal(err)
	}
	return parseFigures(output.String())
}

// checkSections fails unless a benchmark's figures fill the sections that show only them.
func checkSections(t *testing.T, benchmark string, all *figures) {
	t.Helper()
	for _, s := range sections {
		if !slices.Equal(s.benchmarks, []string{benchmark}) {
			continue
		}
		if _, err := s.render(map[string]string{benchmark: all.text}); err != nil {
			t.Error(err)
		}
	}
}

func TestBenchmarksPrintThePublishedFigures(t *testing.T) {
	t.Chdir("..") // the benchmark stragglers runs ./stragglers
	for _, r := range []publishedRun{
		{"defaults", Defaults, "-rounds 1 -window 40ms -records 200"},
		{"stragglers", Stragglers, "-rounds 1 -window 40ms"},
		{"overload", Overload, "-window 200ms"},
	} {
		t.Run(r.name, func(t *testing.T) { checkSections(t, r.name, runBriefly(t, r.command, r.flags)) })
	}
}

// A figure that was edited by hand, or left from another run, makes a page differ.
func TestPagesShowTheSavedResults(t *testing.T) {
	t.Chdir("..")
	results, err := readResults()
	if err != nil {
		t.Fatal(err)
	}

	for _, s := range sections {
		body, err := s.render(results)
		if err != nil {
			t.Error(err)
		}
		page, err := os.ReadFile(s.page)
		if err != nil {
			t.Fatal(err)
		}
		begin, end := report.SectionMarkers(s.name)
		if !strings.Contains(string(page), begin+"\n"+body+"\n"+end) {
			t.Errorf("section %s of %s is out of date; run make bench NAME=readme BENCHFLAGS=-render", s.name, s.page)
		}
	}
}

func TestIncompleteSectionShowsNoFigure(t *testing.T) {
	t.Parallel()
	s := section{name: "restarts", benchmarks: []string{"restart"}, format: formatRestarts}
	body, err := s.render(map[string]string{"restart": "restart_seconds=9\n"})
	if body != notMeasured || err == nil {
		t.Errorf("render = %q, %v; want no table, and an error", body, err)
	}
}

func TestConditionsNameEveryRevision(t *testing.T) {
	t.Parallel()
	got := formatConditions(parseFigures("# Xeon; revision aaa. Today.\nfsync_us=250\n" +
		"# Xeon; revision bbb-dirty. Today.\n# Xeon; revision aaa. Tomorrow.\n"))
	want := "- Revision aaa, on: Xeon.\n- Revision bbb-dirty, on: Xeon.\n- An fsync took 250 µs.\n"
	if got != want {
		t.Errorf("got\n%swant\n%s", got, want)
	}
}

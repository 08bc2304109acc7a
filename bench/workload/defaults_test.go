package workload

import (
	"fmt"
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/bench/report"
)

// newPages creates the hand-written pages with one generated section each, and returns the
// directory that stands for this module.
func newPages(t *testing.T, section string) (dir string) {
	t.Helper()
	dir = filepath.Join(t.TempDir(), "bench")
	begin, end := report.SectionMarkers(section)
	for _, page := range []string{report.ReadmeFile, report.ReferenceFile, report.ResultsFile} {
		path := filepath.Join(dir, page)
		if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(path, []byte("before\n"+begin+"old"+end+"\nafter"), 0o644); err != nil {
			t.Fatal(err)
		}
	}
	return dir
}

func checkPage(t *testing.T, path string, parts ...string) {
	t.Helper()
	b, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for _, want := range parts {
		if !strings.Contains(string(b), want) {
			t.Errorf("%s lacks %q:\n%s", path, want, b)
		}
	}
}

func TestDefaultsOutputBecomesTheReadme(t *testing.T) {
	if testing.Short() {
		t.Skip("starts processes")
	}
	var output strings.Builder
	short := []string{"-rounds", "1", "-window", "40ms", "-records", "200"}
	t.Chdir("..") // the benchmark runs ./slowdisk
	if err := Defaults(short, &output, io.Discard); err != nil {
		t.Fatal(err)
	}
	dir := newPages(t, "defaults")
	writeReadme := func(figures string) error {
		if err := os.WriteFile(filepath.Join(dir, "..", "figures"), []byte(figures), 0o644); err != nil {
			t.Fatal(err)
		}
		return Readme([]string{"-folder", dir, "-figures", "figures"}, io.Discard, io.Discard)
	}
	if err := writeReadme("cpu_x_raft_64=1\n"); err == nil {
		t.Error("the output of an incomplete run was accepted")
	}
	checkPage(t, filepath.Join(dir, report.ReadmeFile), "old")
	if err := writeReadme(output.String()); err != nil {
		t.Fatal(err)
	}
	all := parseFigures(output.String())
	rounded := fmt.Sprintf("| × %.1f |", all.get("table_stock_cpu_x_raft_64"))
	checkPage(t, filepath.Join(dir, report.ReadmeFile), "before\n", "\nafter", rounded,
		fmt.Sprintf("--: |\n| %s | %.0f ms |", pauseRows[0].title, all.get("kill_pause_ms")),
		fmt.Sprintf("; %.0f ms with a 100 ms timeout", all.get("tight_raft_hang_pause_ms")),
		fmt.Sprintf("; %.0f ms with quorum commit", all.get("quorum_distant_write_p99_ms")))
	checkPage(t, filepath.Join(dir, report.ReferenceFile), "before\n", "\nafter",
		all.ratio("unique_token_cpu_x_raft_800_per_s"),
		fmt.Sprintf("%.2f", all.get("fsync_cpu_x_raft_30_per_s")),
		fmt.Sprintf("%.2f", all.get("reflected_latency_x_plain")))
	if err := all.checkComplete(); err != nil {
		t.Error(err)
	}
}

package workload

import (
	"io"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/bench/report"
)

func TestDefaultsOutputBecomesTheReadme(t *testing.T) {
	if testing.Short() {
		t.Skip("starts processes")
	}
	var output strings.Builder
	short := []string{"-rounds", "1", "-window", "40ms", "-records", "200", "-only", "cpu,latency,ycsb"}
	if err := Defaults(short, &output, io.Discard); err != nil {
		t.Fatal(err)
	}
	root := t.TempDir()
	readme := filepath.Join(root, "README.md")
	dir := filepath.Join(root, "bench")
	begin, end := report.SectionMarkers("defaults")
	if err := os.WriteFile(readme, []byte("before\n"+begin+"old"+end+"\nafter"), 0o644); err != nil {
		t.Fatal(err)
	}
	writeReadme := func(figures string) error {
		if err := os.WriteFile(filepath.Join(root, "figures"), []byte(figures), 0o644); err != nil {
			t.Fatal(err)
		}
		return Readme([]string{"-folder", dir, "-figures", "figures"}, io.Discard, io.Discard)
	}
	if err := writeReadme("cpu_x_raft_64=1\n"); err == nil {
		t.Error("the output of an incomplete run was accepted")
	}
	if err := writeReadme(output.String()); err != nil {
		t.Fatal(err)
	}
	b, err := os.ReadFile(readme)
	for _, want := range []string{"before\n", "\nafter", parseFigures(output.String()).cell("tls_cpu_x_raft_64")} {
		if !strings.Contains(string(b), want) || want == "" {
			t.Errorf("README lacks %q; error: %v\n%s", want, err, b)
		}
	}
}

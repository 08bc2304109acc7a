package workload

import (
	"io"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/bench/report"
)

func TestThroughputAt(t *testing.T) {
	const ms = time.Millisecond
	points := []ycsbPoint{{Offered: 1000, P99: 2 * ms}, {Offered: 2000, P99: 30 * ms}, {Offered: 3000, P99: 5 * ms},
		{Offered: 4000, P99: 20 * ms}}
	for limit, want := range map[time.Duration]float64{ms: 0, 2 * ms: 1000, 10 * ms: 3500, 50 * ms: 4000} {
		if got := throughputAt(points, limit); math.Abs(got-want) > 0.01 {
			t.Errorf("throughputAt(%v) = %v, want %v", limit, got, want)
		}
	}
}

// A saved panel may predate a system.
func TestTableOmitsUnmeasuredSystems(t *testing.T) {
	p := ycsbPanel{Curves: map[string][]ycsbPoint{"etcd": {{Offered: 1000, P99: time.Millisecond}}}}
	if rows := p.table(); len(rows) != 2 {
		t.Errorf("table = %q, want a header and one row", rows)
	}
}

// Two runs of different panels produce one plot and one section.
func TestYCSB(t *testing.T) {
	if testing.Short() {
		t.Skip("starts processes")
	}
	dir := t.TempDir()
	for _, panel := range []string{"a_memory", "b_fsync"} {
		args := []string{"-folder", dir, "-only", panel, "-records", "250", "-window", "50ms"}
		if err := YCSB(args, io.Discard, io.Discard); err != nil {
			t.Fatal(err)
		}
	}
	for _, name := range []string{report.ResultsFile, filepath.Join(report.PlotsDir, "ycsb.svg")} {
		b, err := os.ReadFile(filepath.Join(dir, name))
		for _, want := range []string{"YCSB A", "YCSB B", "hashicorp/raft"} {
			if !strings.Contains(string(b), want) {
				t.Errorf("%s lacks %q; error: %v", name, want, err)
			}
		}
	}
}

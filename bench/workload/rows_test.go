package workload

import (
	"io"
	"os"
	"strings"
	"testing"
	"time"
)

// Runs the rows benchmark end to end with small sizes, and this program as both revisions.
func TestRows(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and seven processes")
	}
	var out strings.Builder
	b := &rowsBench{sizes: []int{1000, 5000}, tailSize: 1000, rate: 500, window: time.Second / 2, restarts: 1,
		memoryLimit: "64MiB", programs: [2]string{os.Args[0], os.Args[0]},
		out: &out, progress: io.Discard}
	if err := b.run(t.Context()); err != nil {
		t.Fatal(err)
	}

	all := parseFigures(out.String())
	for _, name := range []string{"p99", "heap_per_row", "rows_in_quota", "restart"} {
		all.get(name + "_x_before")
	}
	if err := all.checkComplete(); err != nil {
		t.Error(err)
	}
}

package workload

import (
	"io"
	"os"
	"runtime"
	"strings"
	"testing"
)

// Runs every series once with small sizes, and this program as both revisions.
func TestPause(t *testing.T) {
	if testing.Short() || runtime.GOOS != "linux" {
		t.Skip("starts etcd and twelve groups, and reads /proc")
	}
	var out strings.Builder
	b := &pauseBench{programs: [2]string{os.Args[0], os.Args[0]}, out: &out, progress: io.Discard}
	if _, err := b.parse(strings.Fields("-kills 1 -handovers 1 -runs 1 -mib 8 -sessions 20")); err != nil {
		t.Fatal(err)
	}
	if err := b.run(t.Context()); err != nil {
		t.Fatal(err)
	}

	all := parseFigures(out.String())
	for _, name := range []string{
		"journal_pause_x_before", "handover_pause_x_before", "frozen_client_pause_ms", "below_floor_read_p99_ms",
		"hung_backup_read_slowest_ms", "rows_pause_ms", "huge_rows_pause_ms", "sessions_pause_ms",
	} {
		all.get(name)
	}
	if err := all.checkComplete(); err != nil {
		t.Error(err)
	}
}

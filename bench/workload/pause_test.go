package workload

import (
	"runtime"
	"testing"
)

func TestPause(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("reads /proc")
	}
	t.Chdir("..") // the benchmark runs ./pause
	all := runBriefly(t, Pause, "-runs 1 -slow-runs 1 -mib 8 -sessions 20")
	checkSections(t, "pause", all)

	for _, name := range []string{
		"silent_client_pause_ms", "frozen_client_pause_ms", "below_floor_read_p99_ms", "hung_backup_read_slowest_ms",
		"rows_stock_pause_ms", "rows_panic_pause_ms",
		"node_hang_x_round_robin", "python_hang_x_round_robin", "node_kill_extra_ms", "python_restart_extra_ms",
	} {
		all.get(name)
	}
	if err := all.checkComplete(); err != nil {
		t.Error(err)
	}
}

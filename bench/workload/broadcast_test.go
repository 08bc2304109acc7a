package workload

import (
	"io"
	"regexp"
	"strings"
	"testing"
)

// Runs the broadcast benchmark end to end with small sizes.
func TestBroadcastPrintsAllFigures(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and eight processes")
	}
	var out strings.Builder
	err := Broadcast([]string{"-subscribers", "10", "-rounds", "1", "-window", "20ms"}, &out, io.Discard)
	want := "cpu_x_plain_10 backup_cpu_share_10 active_write_p99_ms plain_active_write_p99_ms cpu_x_plain_1 " +
		"write_p99_x_no_subscribers saturated_events_per_second saturated_lag_p50_ms saturated_lag_p99_ms " +
		"saturated_write_p99_ms "
	if got := regexp.MustCompile(`=[.\d]+\n`).ReplaceAllString(out.String(), " "); err != nil || got != want {
		t.Errorf("got %q, %v; want all figures", out.String(), err)
	}
}

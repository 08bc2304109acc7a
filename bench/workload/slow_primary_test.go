package workload

import (
	"io"
	"os"
	"strings"
	"testing"
)

// Runs every part briefly, with this program as both revisions. The timeout is too short for a
// handover.
func TestSlowPrimary(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and six groups")
	}
	var out strings.Builder
	b := &slowPrimaryBench{programs: [2]string{os.Args[0], os.Args[0]}, out: &out, progress: io.Discard}
	short := "-runs 1 -window 100ms -handover-timeout 1s -recovery 200ms -saturation 200ms -callers 8 -long-idle 1ms"
	if err := b.parse(strings.Fields(short)); err != nil {
		t.Fatal(err)
	}
	if err := b.run(t.Context()); err != nil {
		t.Fatal(err)
	}

	all := parseFigures(out.String())
	for _, name := range []string{
		"healthy_p99_ms", "before_slow_p99_ms", "primary_changes", "saturated_primary_changes",
		"before_saturated_calls_per_s", "lone_cpu_x_before", "idle_cpu_x_before", "long_idle_cpu_x_before",
	} {
		all.get(name)
	}
	if err := all.checkComplete(); err != nil {
		t.Error(err)
	}
}

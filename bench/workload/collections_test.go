package workload

import (
	"io"
	"regexp"
	"strings"
	"testing"
)

// Runs the collections benchmark end to end with small sizes.
func TestCollections(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and six processes")
	}
	var out strings.Builder
	err := Collections([]string{"-workers", "10", "-timers", "2000", "-calls", "200"}, &out, io.Discard)
	want := regexp.MustCompile(`^enqueue_cpu_x_no_waiters=[.\d]+\nhandler_runs_per_job=[.\d]+\n` +
		`call_cpu_x_no_timers=[.\d]+\ntimers_held=2000\nindex_cpu_x_no_index=[.\d]+\n` +
		`entries_per_lock_grant=[.\d]+\ntasks_per_second=\d+\n` +
		`bytes_per_pending_task=\d+\nbytes_per_ended_task=\d+\ntask_burst_p99_x_rest=[.\d]+\n` +
		`ended_task_quota_bytes=[1-9]\d*\nended_task_heap_bytes=-?\d+\nkill_to_task_ms=[.\d]+\n` +
		`ttl_row_quota_bytes=[1-9]\d*\nttl_expiry_cpu_us=[.\d]+\n$`)
	if err != nil || !want.MatchString(out.String()) {
		t.Errorf("got %q, %v; want all figures", out.String(), err)
	}
}

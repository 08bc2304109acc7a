package workload

import (
	"io"
	"regexp"
	"strings"
	"testing"

	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// Runs the collections benchmark end to end with small sizes.
func TestCollections(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and six processes")
	}
	t.Setenv("BASE", "")
	var out strings.Builder
	err := Collections([]string{"-workers", "10", "-timers", "2000", "-calls", "200"}, &out, io.Discard)
	want := regexp.MustCompile(`^enqueue_cpu_x_no_waiters=[.\d]+\nhandler_runs_per_job=[.\d]+\n` +
		`call_cpu_x_no_timers=[.\d]+\ntimers_held=2000\nindex_cpu_x_no_index=[.\d]+\npop_loop_x_one_scan=[.\d]+\n` +
		`entries_per_lock_grant=[.\d]+\ntask_write_p99_x_side_effect=[.\d]+\ntasks_per_second=\d+\n` +
		`bytes_per_pending_task=\d+\nbytes_per_ended_task=\d+\ntask_burst_p99_x_rest=[.\d]+\n$`)
	if err != nil || !want.MatchString(out.String()) {
		t.Errorf("got %q, %v; want all figures", out.String(), err)
	}
}

// Runs the part ttls with small sizes. This binary stands for both revisions.
func TestCollectionsComparesTTLs(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and six processes")
	}
	etcd, err := etcdnode.Start(t.Context(), etcdnode.Config{})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = etcd.Stop() }() // the figures do not depend on it

	var out strings.Builder
	c := &collections{timers: 2000, calls: 200, out: &out, progress: io.Discard, etcd: etcd.Addr}
	defer c.stopGroups()
	err = c.compareTTLs(t.Context(), [2]string{})
	want := regexp.MustCompile(`^write_cpu_x_before=[.\d]+\nttl_renewal_cpu_x_before=[.\d]+\n` +
		`ended_task_quota_x_before=1.000\nended_task_heap_x_before=[-.\d]+\nkill_to_task_x_before=[.\d]+\n` +
		`ttl_row_quota_x_before=1.000\nttl_expiry_cpu_x_before=[.\d]+\n$`)
	if err != nil || !want.MatchString(out.String()) {
		t.Errorf("got %q, %v; want all figures", out.String(), err)
	}
}

package workload

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/report"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// The state survives the restart of a backup, of the primary, and of all replicas.
func TestKillAndRejoin(t *testing.T) {
	if testing.Short() {
		t.Skip("starts etcd and many processes")
	}
	etcd, err := etcdnode.Start(t.Context(), etcdnode.Config{})
	if err != nil {
		t.Fatal(err)
	}
	defer func() {
		if err := etcd.Stop(); err != nil {
			t.Error(err)
		}
	}()
	s, _ := system.Find("sync")
	f, err := fleet.Start(t.Context(), s, joinCase{bulk: 2}.config(), etcd.Addr)
	defer f.Stop()
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range []joinCase{{}, {primary: true}, {all: true}} {
		b, err := killAndRejoin(t.Context(), f, c, 100*time.Millisecond)
		if err != nil {
			t.Fatalf("%+v: %v", c, err)
		}
		if b.Recovery <= 0 || b.P99Before <= 0 || (b.P99During > 0) == c.all || b.Joiner == 0 || b.Others == 0 {
			t.Errorf("%+v: incomplete measurements: %+v", c, b)
		}
	}
}

// Renders the section of RESULTS.md on restarted replicas from synthetic measurements.
func TestWriteJoins(t *testing.T) {
	t.Parallel()
	small := []rejoinResult{{Joiner: 50 << 20, Others: 60 << 20}, {Joiner: 55 << 20, Others: 55 << 20}}
	large := []rejoinResult{{Recovery: 2 * time.Second, P99Before: 2, P99During: 3, Joiner: 150 << 20,
		Others: 70 << 20}}
	dir := t.TempDir()
	c := joinCase{name: "a backup", goal: 3, maxSlowdown: 2, maxExtraMiB: 64}
	if err := writeJoins(dir, &meter.Conditions{}, c.rows(large, small)); err != nil {
		t.Fatal(err)
	}
	got, err := os.ReadFile(filepath.Join(dir, report.ResultsFile))
	if err != nil {
		t.Fatal(err)
	}
	for _, part := range []string{
		"| a backup, s | 2.00 (2.00 - 2.00) |", "baseline | 1.50 (1.50 - 1.50) |",
		"| - extra memory of the joiner, MiB | 100 (100 - 100) |", "replica, MiB | 15 (15 - 15) |",
	} {
		if !strings.Contains(string(got), part) {
			t.Errorf("%q is missing from\n%s", part, got)
		}
	}
}

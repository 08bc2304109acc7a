package workload

import (
	"context"
	"errors"
	"runtime"
	"strings"
	"testing"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/internal/testutil/process"
)

// newSmallFleetBench returns a benchmark with ten clients.
func newSmallFleetBench(t *testing.T, out *strings.Builder) *fleetBench {
	t.Helper()
	if testing.Short() || runtime.GOOS != "linux" {
		t.Skip("starts etcd and many processes, and reads /proc")
	}

	b := &fleetBench{out: out, progress: t.Output()}
	small := "-workers 10 -idle 10 -rows 1000 -runs 1 -handovers 1 -window 100ms -term 3s -outage 1s"
	if err := b.parse(strings.Fields(small)); err != nil {
		t.Fatal(err)
	}
	return b
}

func TestFleet(t *testing.T) {
	var out strings.Builder
	if err := newSmallFleetBench(t, &out).run(); err != nil {
		t.Fatal(err)
	}

	all := parseFigures(out.String())
	for _, name := range []string{
		"fleet_lost_leases", "fleet_return_x_stock", "stock_fleet_outage_cpu_percent",
		"fleet_resume_x_stock", "fleet_backup_kib_per_client", "seeds_kill_failed_calls", "etcd_roll_slowest_ms",
		"idle_handover_pause_ms", "idle_first_write_ms", "idle_first_read_ms", "idle_primary_cpu_percent",
		"seeds_kill_slowest_x_stock", "stock_roll_lost_leases",
		"hidden_kill_failed_calls", "hidden_roll_lost_leases", "hidden_fleet_lost_leases",
	} {
		all.get(name)
	}
	if err := all.checkComplete(); err != nil {
		t.Error(err)
	}

	// Each client must connect to the restarted replica.
	for _, kind := range kindNames() {
		name := kind + "_kill_handshakes_per_client"
		if got := all.get(name); got < 1 {
			t.Errorf("%s = %v, want at least 1", name, got)
		}
	}
}

// The benchmark's main figure should be 0, which it would also be if it counted nothing.
func TestFleetCountsTheLeasesOfSuspendedWorkers(t *testing.T) {
	var out strings.Builder
	b := newSmallFleetBench(t, &out)

	var r recovery
	err := observe(time.Hour, &out, func(ctx context.Context, etcd string) error {
		b.etcd = etcd
		f, err := b.startWorkers(ctx, seedWorkers, false)
		defer f.Stop()
		if err != nil {
			return err
		}

		r, err = b.measureRestart(ctx, f, func(_ *fleetGroup, ctx context.Context) error {
			if err := f.workers.Stop(); err != nil {
				return err
			}
			err := process.Poll(ctx, fleetTimeout, func() error {
				n, err := f.countLosses(ctx, time.Now())
				return errors.Join(err, cli.ErrorIf(n < b.workers, "only %d leases have expired", n))
			})
			return errors.Join(err, f.workers.Continue())
		})
		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	if r.lostLeases < b.workers || !r.IsSteady {
		t.Errorf("got %+v, want steady workers that have lost at least %d leases", r, b.workers)
	}
}

package workload

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// Restart kills all replicas of the YCSB service when their
// logs have three times the size of the state, at which a replica aborts streams to compact its
// log. It prints the time until they serve again, and their memory use, as name=value lines.
func Restart(args []string, out, errOut io.Writer) (err error) {
	var records int
	if err := cli.Parse("restart", args, errOut, func(f *flag.FlagSet) {
		f.IntVar(&records, "records", 100_000, "number of records")
	}, func() error { return cli.ErrorIf(records < 1, "-records must be positive") }); err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(time.Hour)
	defer cancel()
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	fleets, err := fleet.StartAll(ctx, []string{"kv-journal"},
		fleet.Config{Replicas: 3, Request: 100, Deadline: time.Minute, NoBallast: true}, etcd.Addr)
	defer fleet.StopAll(fleets)
	if err != nil {
		return err
	}
	if err := growLog(ctx, fleets[0], records); err != nil {
		return fmt.Errorf("grow the log: %w", err)
	}
	err = measureRestart(ctx, fleets[0], records, out)
	for _, p := range fleets[0].Servers { // they show the duration of each phase
		fmt.Fprintln(errOut, p.Log())
	}
	return err
}

// growLog fills the records, and then updates three times as many without a checkpoint.
func growLog(ctx context.Context, f *fleet.Fleet, records int) error {
	if _, err := f.YCSB(ctx, control.Command{Do: control.DoFill,
		YCSB: control.YCSBLoad{Records: records}}); err != nil {
		return err
	}
	if _, err := f.AwaitIdle(ctx); err != nil {
		return err
	}
	hold := filepath.Join(f.Dir, system.HoldFile)
	if err := os.WriteFile(hold, nil, 0o644); err != nil {
		return err
	}
	_, err := f.YCSB(ctx, control.Command{Do: control.DoLoad,
		YCSB: control.YCSBLoad{Records: records, Limit: 3 * records}, For: time.Hour})
	return err
}

func measureRestart(ctx context.Context, f *fleet.Fleet, records int, out io.Writer) error {
	before, err := f.PeakMiB(ctx)
	if err != nil {
		return err
	}
	for _, p := range f.Servers {
		p.Kill()
	}
	for _, p := range f.Servers {
		<-p.Done
	}
	if err := os.Remove(filepath.Join(f.Dir, system.HoldFile)); err != nil {
		return err
	}
	began := time.Now()
	if err := f.Restart([]int{0, 1, 2}); err != nil {
		return err
	}
	used := 0.0
	if _, err := f.Await(ctx, func(v fleet.View) error {
		for _, r := range v {
			used = max(used, r.Status.MemoryUsed)
		}
		return errors.Join(v.CheckFormed(),
			cli.ErrorIf(slices.ContainsFunc(v, func(r control.ServerReport) bool { return !r.Status.Ready }),
				"not ready"))
	}); err != nil {
		return err
	}
	took := time.Since(began)
	after, err := f.PeakMiB(ctx)
	if err != nil {
		return err
	}
	verify := control.Command{Do: control.DoLoad, YCSB: control.YCSBLoad{Records: records, Reads: 0.5, Limit: 1000},
		For: time.Hour}
	if _, err := f.Client.Request(ctx, verify, 2*time.Minute); err != nil {
		return err
	}
	_, err = fmt.Fprintf(out, "restart_seconds=%.1f\nrestart_memory_x_limit=%.2f\nrestart_peak_mib=%d\n"+
		"serving_peak_mib=%d\n", took.Seconds(), used, after, before)
	return err
}

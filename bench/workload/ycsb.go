package workload

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/report"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// The dimensions of the YCSB benchmark. A panel is one workload with one kind of storage.
var (
	ycsbWorkloads = []ycsbWorkload{{"a", 0.5}, {"b", 0.95}}
	ycsbStorages  = []string{"memory", "fsync"}
	ycsbCurves    = []ycsbCurve{{"default", "Understudy, default"}, {"rpc", "Understudy, one RPC per call"},
		{"hashicorp", "hashicorp/raft"}, {"etcd", "etcd"}}
	// ycsbSteps are the offered loads, as fractions of each system's throughput in a closed loop.
	ycsbSteps = []float64{0.1, 0.25, 0.4, 0.55, 0.7, 0.85, 1}
)

type ycsbWorkload struct {
	name  string
	reads float64
}

type ycsbCurve struct{ name, title string }

// ycsbConfig holds the flags of the ycsb benchmark.
type ycsbConfig struct {
	dir     string
	only    string
	records int
	window  time.Duration
}

// YCSB replaces the selected panels in the results, and prints the
// ratios of all panels as name=value lines.
func YCSB(args []string, out, errOut io.Writer) error {
	var cfg ycsbConfig
	err := cli.Parse("ycsb", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&cfg.dir, "folder", ".", "output `directory` for "+report.ResultsFile+" and "+report.PlotsDir)
		f.StringVar(&cfg.only, "only", "",
			"measure only the panels whose names contain this `text`: a_memory, b_memory, a_fsync, b_fsync")
		f.IntVar(&cfg.records, "records", 100_000, "number of records")
		f.DurationVar(&cfg.window, "window", 4*time.Second, "duration of each offered load")
	}, func() error {
		return errors.Join(cli.ErrorIf(cfg.records < 1 || cfg.window <= 0, "-records and -window must be positive"),
			cli.ErrorIf(!slices.ContainsFunc(ycsbStorages, func(s string) bool { return len(cfg.workloads(s)) > 0 }),
				"-only matches no panel"))
	})
	if err != nil {
		return err
	}
	results, err := readYCSB(cfg.dir)
	if err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(30 * time.Minute)
	defer cancel()
	for _, storage := range ycsbStorages {
		if len(cfg.workloads(storage)) == 0 {
			continue
		}
		cond := meter.Observe(ctx)
		panels, err := measureYCSB(ctx, cfg, storage, errOut)
		if err != nil {
			return err
		}
		cond.End(ctx)
		description, err := cfg.describe(cond, storage)
		if err != nil {
			return err
		}
		for name, curves := range panels {
			results[name] = ycsbPanel{Conditions: description, Curves: curves}
		}
		if err := results.write(cfg.dir); err != nil {
			return err
		}
	}
	results.writeRatios(out)
	return nil
}

func panelName(w ycsbWorkload, storage string) string { return w.name + "_" + storage }

// workloads returns the workloads to measure with the given storage.
func (cfg ycsbConfig) workloads(storage string) []ycsbWorkload {
	return slices.DeleteFunc(slices.Clone(ycsbWorkloads), func(w ycsbWorkload) bool {
		return !strings.Contains(panelName(w, storage), cfg.only)
	})
}

func (cfg ycsbConfig) describe(cond *meter.Conditions, storage string) (string, error) {
	s := fmt.Sprintf("%v %d records; each load lasts %v.", cond, cfg.records, cfg.window)
	if storage == "memory" {
		return s, nil
	}
	latency, err := meter.MeasureSyncLatency()
	return fmt.Sprintf("%s An fsync takes %v.", s, latency.Round(10*time.Microsecond)), err
}

// measureYCSB starts all systems with the given storage, and returns their curves by panel.
func measureYCSB(
	ctx context.Context, cfg ycsbConfig, storage string, progress io.Writer,
) (panels map[string]map[string][]ycsbPoint, err error) {
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	var names []string
	for _, c := range ycsbCurves {
		names = append(names, "kv-"+c.name+"-"+storage)
	}
	fleets, err := fleet.StartAll(ctx, names, fleet.DefaultConfig(), etcd.Addr)
	defer fleet.StopAll(fleets)
	if err != nil {
		return nil, err
	}
	for _, f := range fleets {
		if _, err := f.YCSB(ctx,
			control.Command{Do: control.DoFill, YCSB: control.YCSBLoad{Records: cfg.records}}); err != nil {
			return nil, err
		}
	}
	panels = map[string]map[string][]ycsbPoint{}
	for _, w := range cfg.workloads(storage) {
		if panels[panelName(w, storage)], err = sweep(ctx, cfg, fleets, w, progress); err != nil {
			return nil, err
		}
	}
	return panels, nil
}

// sweep raises the load step by step. The systems take turns within each step, so that a change in
// the machine's speed affects them all. fleets is ordered like ycsbCurves.
func sweep(
	ctx context.Context, cfg ycsbConfig, fleets []*fleet.Fleet, w ycsbWorkload, progress io.Writer,
) (map[string][]ycsbPoint, error) {
	load := control.YCSBLoad{Records: cfg.records, Reads: w.reads}
	capacity := make([]float64, len(fleets))
	for i, f := range fleets {
		for range 2 { // the first window warms the system up
			r, err := f.YCSB(ctx, control.Command{Do: control.DoLoad, YCSB: load, For: cfg.window / 2})
			if err != nil {
				return nil, err
			}
			capacity[i] = max(capacity[i], float64(r.Calls)/r.Elapsed.Seconds())
		}
	}
	curves := map[string][]ycsbPoint{}
	for _, step := range ycsbSteps {
		for i, f := range fleets {
			load.Rate = step * capacity[i]
			r, err := f.YCSB(ctx, control.Command{Do: control.DoLoad, YCSB: load, For: cfg.window})
			if err != nil {
				return nil, err
			}
			p := ycsbPoint{Offered: int(float64(r.Calls) / cfg.window.Seconds()), P50: r.P50, P99: r.P99}
			curves[ycsbCurves[i].name] = append(curves[ycsbCurves[i].name], p)
			fmt.Fprintf(progress, "%s, workload %s: %d/s, p50 %v, p99 %v\n", f.System.Name, w.name, p.Offered,
				p.P50.Round(10*time.Microsecond), p.P99.Round(10*time.Microsecond))
		}
	}
	return curves, nil
}

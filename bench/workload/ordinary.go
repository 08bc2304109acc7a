package workload

import (
	"context"
	"flag"
	"fmt"
	"io"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/measure"
)

// hopDelay is so long that the rest of a call's latency is a small part of one hop.
const hopDelay = 50 * time.Millisecond

// allAllocs counts the allocations per call of the client and all servers.
var allAllocs = measure.Metric{Value: func(w fleet.Window) float64 {
	return float64(w.All().Allocs) / float64(w.Calls)
}}

// ordinaryRun is a run of the ordinary benchmark.
type ordinaryRun struct {
	rounds        int
	window        time.Duration
	etcd          string
	out, progress io.Writer
}

// parts returns the parts of the benchmark, which the flag -only selects by name. [Ordinary]
// describes their figures.
func (o *ordinaryRun) parts() []benchPart {
	return []benchPart{
		{"hops", o.measureHops},
		{"trivial", func(ctx context.Context) error { return o.measureCost(ctx, "trivial") }},
		{"large", func(ctx context.Context) error { return o.measureCost(ctx, "large") }},
		{"fetch", func(ctx context.Context) error {
			// This part runs in fake time, which needs a test, so it is a program of its own.
			return runProgram(ctx, o.out, o.progress, "go", "run", "./fetch")
		}},
	}
}

// Ordinary compares ordinary with deterministic handlers, in alternating windows. The trivial
// handler reads and writes one row, and the large one reads 20 and writes 3. Each has 64 callers,
// 1,024 keys, synced journals and mutual TLS. It prints these figures, where H is the handler:
//
//   - ordinary_hops, deterministic_hops: The latency of one caller at Stable, in whole one-way delays
//     of 50 ms.
//   - ordinary_H_allocs, ordinary_H_cpu_us, ordinary_H_primary_cpu_us: Allocations and CPU time per
//     call, of the client and all servers, and the primary's part; also for deterministic_H.
//   - ordinary_H_allocs_x_deterministic, ordinary_H_cpu_x_deterministic,
//     ordinary_H_primary_cpu_x_deterministic: The medians of their ratios in each round.
//   - fetch_one_row_calls_per_s, fetch_one_key_calls_per_s: The throughput of 64 callers whose
//     handler asks another system in understudy.Fetch, and then updates one row, without keys or with
//     one key; also for plain_, which asks without Fetch. Command fetch measures them in fake time.
func Ordinary(args []string, out, errOut io.Writer) error {
	o := &ordinaryRun{out: out, progress: errOut}
	parts, err := parseParts("ordinary", args, errOut, o.parts, func(f *flag.FlagSet) {
		f.IntVar(&o.rounds, "rounds", 12, "number of windows per system and handler")
		f.DurationVar(&o.window, "window", time.Second, "duration of one window")
	}, func() error {
		return cli.ErrorIf(o.rounds < 1 || o.window <= 0, "-rounds and -window must be positive")
	})
	if err != nil {
		return err
	}

	return observe(time.Hour, out, func(ctx context.Context, etcd string) error {
		o.etcd = etcd
		return runParts(ctx, parts)
	})
}

// compare measures the two systems whose names start with prefix.
func (o *ordinaryRun) compare(
	ctx context.Context, prefix string, cfg fleet.Config, callers, rounds int,
) (measure.Windows, error) {
	names := []string{prefix + "-ordinary", prefix + "-deterministic"}
	lineup, err := measure.StartLineup(ctx, names, cfg, o.etcd, o.progress)
	defer lineup.Stop()
	if err != nil {
		return nil, err
	}

	windows, err := lineup.Measure(ctx, rounds, fleet.Load{Callers: callers, WarmUp: o.window / 2, For: o.window})
	lineup.PrintNotes(o.out)
	return windows, err
}

func (o *ordinaryRun) measureHops(ctx context.Context) error {
	cfg := fleet.DefaultConfig()
	cfg.Delay = hopDelay
	windows, err := o.compare(ctx, "hops", cfg, 1, min(o.rounds, 3))
	if err != nil {
		return err
	}

	for _, kind := range []string{"ordinary", "deterministic"} {
		latency := stats.Median(windows.Values(measure.FindMetric("p50"), "hops-"+kind))
		fmt.Fprintf(o.out, "%s_hops=%d\n", kind, int(latency/stats.Microseconds(hopDelay)))
	}
	return nil
}

func (o *ordinaryRun) measureCost(ctx context.Context, handler string) error {
	windows, err := o.compare(ctx, handler, fleet.DefaultConfig(), 64, o.rounds)
	if err != nil {
		return err
	}

	ordinary := handler + "-ordinary"
	deterministic := handler + "-deterministic"
	for _, f := range []struct {
		name, unit string
		metric     measure.Metric
	}{
		{"allocs", "", allAllocs},
		{"cpu", "_us", measure.FindMetric("cpu")},
		{"primary_cpu", "_us", measure.FindMetric("cpu_primary")},
	} {
		name := handler + "_" + f.name
		printMedian(o.out, "ordinary_"+name+f.unit, windows.Values(f.metric, ordinary))
		printMedian(o.out, "deterministic_"+name+f.unit, windows.Values(f.metric, deterministic))
		printMedian(o.out, "ordinary_"+name+"_x_deterministic", windows.Ratios(f.metric, ordinary, deterministic))
	}
	return nil
}

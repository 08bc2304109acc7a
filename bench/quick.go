package main

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"strings"
	"time"
)

// quickMain runs the quick subcommand. It takes about two minutes and prints name=value lines:
//
//	<system>_<metric>_x_plain_<callers>      ratio to plain gRPC
//	<system>_<metric>_x_hashicorp_<callers>  ratio to hashicorp/raft
//	<system>_allocs_<process>_over_plain_64  extra allocations per call
//	allocs_per_call_64                       allocations in all processes, at Reflected
func quickMain(args []string, out, errOut io.Writer) error {
	cfg := quickConfig()
	err := parse("quick", args, errOut, func(f *flag.FlagSet) {
		f.DurationVar(&cfg.Bound, "bound", cfg.Bound, "time budget for all windows")
		f.IntVar(&cfg.Rounds, "rounds", cfg.Rounds, "number of measurement windows per system and caller count")
		f.DurationVar(&cfg.Window, "window", cfg.Window, "duration of one measurement window")
	}, func() error {
		return errors.Join(errorIf(cfg.Rounds < 1, "-rounds must be at least 1"),
			errorIf(cfg.Bound <= 0 || cfg.Window <= 0, "-bound and -window must be positive"))
	})
	if err != nil {
		return err
	}
	ctx, cancel := interruptible(cfg.limit())
	defer cancel()
	r, err := measure(ctx, cfg, errOut)
	if err != nil {
		return err
	}
	r.writeLines(out)
	return nil
}

func quickConfig() config {
	return config{
		Systems: append(levelNames(), "hashicorp", "stable-rpc", "read"),
		Callers: []int{1, 16, 64}, Rounds: 7, Bound: 90 * time.Second, Window: 250 * time.Millisecond,
		WarmUp: 50 * time.Millisecond, Replicas: 3, Request: 100, Deadline: 10 * time.Second,
	}
}

// quickMetrics lists the metrics that quick prints, with their caller counts.
var quickMetrics = []struct {
	name, metric string
	callers      []int
}{
	{"cpu", "cpu", []int{1, 16, 64}},
	{"p50", "p50", []int{1}},
	{"calls", callRate.name, []int{64}},
}

// quickName returns the name of a system in the output.
func quickName(system string) string {
	return strings.ReplaceAll(system, "-", "_")
}

func (r *report) writeLines(out io.Writer) {
	for _, l := range quickMetrics {
		m := findMetric(l.metric)
		for _, callers := range l.callers {
			fmt.Fprintf(out, "plain_%s_%d=%s\n", l.name, callers, formatNumber(r.plain(m, callers)))
			for _, s := range r.Config.Systems {
				rounds := r.roundsFor(s, callers)
				fmt.Fprintf(out, "%s_%s_x_plain_%d=%.2f\n", quickName(s), l.name, callers, figureOf(m, rounds).Ratio)
				if s != "hashicorp" {
					fmt.Fprintf(out, "%s_%s_x_hashicorp_%d=%.2f\n", quickName(s), l.name, callers,
						relativeRatio(m, rounds, r.roundsFor("hashicorp", callers)))
				}
			}
		}
	}
	const callers = 64
	for _, process := range []string{"client", "primary"} {
		m := findMetric("allocs_" + process)
		for _, s := range r.Config.Systems {
			f := figureOf(m, r.roundsFor(s, callers))
			fmt.Fprintf(out, "%s_allocs_%s_over_plain_%d=%.0f\n", quickName(s), process, callers, f.Value-f.Plain)
		}
	}
	allocs := metric{value: func(w window) float64 { return perCall(w.all().Allocs, w) }}
	fmt.Fprintf(out, "allocs_per_call_%d=%.0f\n", callers, figureOf(allocs, r.roundsFor("reflected", callers)).Value)
}

package workload

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/measure"
)

// keysFigure is the ratio of a metric between two systems that are measured in the same rounds.
type keysFigure struct {
	name, metric, system, baseline string
	callers                        int
}

var keysFigures = []keysFigure{
	{"waiting_calls_x_plain", measure.CallRate.Name, "waiting", "waiting-plain", 64},
	{"mixed_calls_x_plain", measure.CallRate.Name, "mixed", "mixed-plain", 32},
	{"nested_calls_x_plain", measure.CallRate.Name, "nested-keyed", "nested-plain", 16},
	{"primary_only_calls_x_plain", measure.CallRate.Name, "primary-only", "unary", 64},
	{"tables_cpu_x_no_tables", "cpu", "tables", "reflected", 64},
}

// Keys prints the cost of tables and keys as name=value lines.
func Keys(args []string, out, errOut io.Writer) error {
	cfg := measure.ShortPlan()
	rows := 1_000_000
	only := ""
	err := cli.Parse("keys", args, errOut, func(f *flag.FlagSet) {
		f.IntVar(&cfg.Rounds, "rounds", cfg.Rounds, "number of measurement windows per system")
		f.DurationVar(&cfg.Window, "window", 500*time.Millisecond, "duration of one measurement window")
		f.IntVar(&rows, "rows", rows, "number of rows in the checkpoint")
		f.StringVar(&only, "only", "", "measure only the figures whose names start with this `prefix`")
	}, func() error {
		return cli.ErrorIf(cfg.Rounds < 1 || cfg.Window <= 0 || rows < 1, "-rounds, -window and -rows must be positive")
	})
	if err != nil {
		return err
	}
	for _, f := range keysFigures {
		if !strings.HasPrefix(f.name, only) {
			continue
		}
		if err := f.write(cfg, out, errOut); err != nil {
			return fmt.Errorf("%s: %w", f.name, err)
		}
	}
	if !strings.HasPrefix("checkpoint_pause", only) {
		return nil
	}
	ctx, cancel := cli.Interruptible(5 * time.Minute)
	defer cancel()
	tables, err := checkpointPause(ctx, true, rows)
	if err != nil {
		return err
	}
	copying, err := checkpointPause(ctx, false, rows)
	if err != nil {
		return err
	}
	fmt.Fprintf(out, "checkpoint_pause_us=%d\ncheckpoint_copy_pause_us=%d\ncheckpoint_pause_x_copy=%.6f\n",
		tables.Microseconds(), copying.Microseconds(), tables.Seconds()/copying.Seconds())
	return nil
}

// write measures and prints the figure.
func (f keysFigure) write(cfg measure.Plan, out, progress io.Writer) error {
	cfg.Systems = []string{f.system, f.baseline}
	cfg.Callers = []int{f.callers}
	ctx, cancel := cli.Interruptible(cfg.Limit())
	defer cancel()
	r, err := measure.Run(ctx, cfg, progress)
	if err != nil {
		return err
	}
	// Compare the windows directly: a workload that waits does not scale with the machine's speed.
	m := measure.FindMetric(f.metric)
	ratios := []float64(nil)
	for _, a := range r.RoundsFor(f.system, f.callers) {
		for _, b := range r.RoundsFor(f.baseline, f.callers) {
			if a.Number == b.Number {
				ratios = append(ratios, m.Value(a.Window)/m.Value(b.Window))
			}
		}
	}
	if len(ratios) == 0 {
		return errors.New("no round measured both systems")
	}
	fmt.Fprintf(out, "%s=%.2f\n", f.name, stats.Median(ratios))
	return nil
}

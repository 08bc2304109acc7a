package main

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"runtime"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/understudy-rpc/understudy/bench/counter"
	"github.com/understudy-rpc/understudy/internal/store"
)

// keysFigure is the ratio of a metric between two systems that are measured in the same rounds.
type keysFigure struct {
	name, metric, system, baseline string
	callers                        int
}

var keysFigures = []keysFigure{
	{"waiting_calls_x_plain", callRate.name, "waiting", "waiting-plain", 64},
	{"mixed_calls_x_plain", callRate.name, "mixed", "mixed-plain", 32},
	{"nested_calls_x_plain", callRate.name, "nested-keyed", "nested-plain", 16},
	{"primary_only_calls_x_plain", callRate.name, "primary-only", "unary", 64},
	{"tables_cpu_x_no_tables", "cpu", "tables", "shared", 64},
}

// keysMain runs the keys subcommand, which prints the cost of tables and keys as name=value lines.
func keysMain(args []string, out, errOut io.Writer) error {
	cfg, rows := quickConfig(), 1_000_000
	err := parse("keys", args, errOut, func(f *flag.FlagSet) {
		f.IntVar(&cfg.Rounds, "rounds", cfg.Rounds, "number of measurement windows per system")
		f.DurationVar(&cfg.Window, "window", 500*time.Millisecond, "duration of one measurement window")
		f.IntVar(&rows, "rows", rows, "number of rows in the checkpoint")
	}, func() error {
		return errorIf(cfg.Rounds < 1 || cfg.Window <= 0 || rows < 1, "-rounds, -window and -rows must be positive")
	})
	if err != nil {
		return err
	}
	for _, f := range keysFigures {
		if err := f.write(cfg, out, errOut); err != nil {
			return fmt.Errorf("%s: %w", f.name, err)
		}
	}
	tables, err := tablePause(rows)
	if err != nil {
		return err
	}
	copying := copyPause(rows)
	fmt.Fprintf(out, "checkpoint_pause_us=%d\ncheckpoint_copy_pause_us=%d\ncheckpoint_pause_x_copy=%.6f\n",
		tables.Microseconds(), copying.Microseconds(), tables.Seconds()/copying.Seconds())
	return nil
}

// write measures and prints the figure.
func (f keysFigure) write(cfg config, out, progress io.Writer) error {
	cfg.Systems, cfg.Callers = []string{f.system, f.baseline}, []int{f.callers}
	ctx, cancel := interruptible(cfg.limit())
	defer cancel()
	r, err := measure(ctx, cfg, progress)
	if err != nil {
		return err
	}
	// Compare the windows directly: a workload that waits does not scale with the machine's speed.
	m, ratios := findMetric(f.metric), []float64(nil)
	for _, a := range r.roundsFor(f.system, f.callers) {
		for _, b := range r.roundsFor(f.baseline, f.callers) {
			if a.Number == b.Number {
				ratios = append(ratios, m.value(a.Window)/m.value(b.Window))
			}
		}
	}
	if len(ratios) == 0 {
		return errors.New("no round measured both systems")
	}
	fmt.Fprintf(out, "%s=%.2f\n", f.name, median(ratios))
	return nil
}

func checkpointRow(i int) *counter.AddRequest {
	return &counter.AddRequest{Key: key(i), Delta: int64(i), Padding: make([]byte, 80)}
}

// tablePause returns the time to capture a table for a checkpoint and to commit the next write,
// which has to copy a path of the tree. The rows are encoded later, while calls run.
func tablePause(rows int) (time.Duration, error) {
	s, err := store.New("rows")
	put := func(i int) error {
		tx := s.Begin(nil)
		tx.Put("rows", key(i), checkpointRow(i))
		return errors.Join(tx.Err(), s.Apply(tx.TakeWrites()))
	}
	for i := 0; i < rows && err == nil; i++ {
		err = put(i)
	}
	if err != nil {
		return 0, err
	}
	runtime.GC()
	started := time.Now()
	_, err = s.Snapshot()
	err = errors.Join(err, put(0))
	return time.Since(started), err
}

// copyPause returns the time that a hand-written Snapshot needs to copy the same rows.
func copyPause(rows int) time.Duration {
	state := make(map[string]*counter.AddRequest, rows)
	for i := range rows {
		state[key(i)] = checkpointRow(i)
	}
	runtime.GC()
	started := time.Now()
	copied := make(map[string]*counter.AddRequest, rows)
	for k, v := range state {
		copied[k] = proto.CloneOf(v)
	}
	return time.Since(started)
}

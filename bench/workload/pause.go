package workload

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"maps"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

const (
	// pauseBase is the last commit in which a failover with journals made eight requests to etcd.
	pauseBase = "81cb1ce8"

	fakeTimePart      = "fake"
	pauseTrialTimeout = 3 * time.Minute
)

// pauseBench is one run of the pause benchmark. README.md defines its figures.
type pauseBench struct {
	only             []string // the names of the parts
	kills, handovers int
	runs             int // of each other trial
	mib, sessions    int

	programs      [2]string
	etcd          string
	out, progress io.Writer
}

// A pauseSeries repeats one trial with real processes.
type pauseSeries struct {
	part     string // for the -only flag
	trial    pauseTrial
	runs     int
	withBase bool
}

func (b *pauseBench) series() []pauseSeries {
	return []pauseSeries{
		{"kill", writeTrial("real_journal", fewSessions, killPrimary), b.kills, true},
		{"handover", writeTrial("handover", fewSessions, handOver), b.handovers, true},
		{"frozen", frozenClientTrial, b.runs, true},
		{"reads", readsTrial, 1, true},
		{"rows", rowsTrial("rows", b.mib, false), b.runs, false},
		{"rows", rowsTrial("huge_rows", b.mib, true), b.runs, false},
		{"sessions", writeTrial("sessions", b.sessions, killPrimary), b.runs, false},
		{"sessions", writeTrial("sessions_handover", b.sessions, handOver), b.runs, false},
	}
}

// pauseRatios names the figures that are also printed relative to the base revision.
var pauseRatios = map[string]string{
	"real_journal_pause_ms": "journal_pause_x_before",
	"handover_pause_ms":     "handover_pause_x_before",
}

// Pause prints how long calls wait for a failover with journals and a read-only method: in fake
// time, and then with real processes beside a base revision. It prints name=value lines.
func Pause(args []string, out, errOut io.Writer) error {
	b := &pauseBench{out: out, progress: errOut}
	base, err := b.parse(args)
	if err != nil {
		return err
	}

	ctx, cancel := cli.Interruptible(time.Hour)
	defer cancel()
	if slices.Contains(b.only, fakeTimePart) {
		if err := runProgram(ctx, out, errOut, "go", "run", "./pause"); err != nil || len(b.only) == 1 {
			return err
		}
	}

	dir, err := os.MkdirTemp("", "bench-pause-")
	if err != nil {
		return err
	}
	defer os.RemoveAll(dir)
	if b.programs, err = buildPackage(ctx, dir, base, "./pausenode/cmd", "pausenode"); err != nil {
		return err
	}

	cond := meter.Observe(ctx)
	err = b.run(ctx)
	cond.End(ctx)
	_, printErr := fmt.Fprintf(out, "# compared with %s; %v\n", base, cond)
	return errors.Join(err, printErr)
}

// parse sets the flags in b, and returns the base commit.
func (b *pauseBench) parse(args []string) (base string, _ error) {
	parts := []string{fakeTimePart}
	for _, s := range b.series() {
		parts = append(parts, s.part)
	}
	parts = slices.Compact(parts)

	var only string
	err := cli.Parse("pause", args, b.progress, func(f *flag.FlagSet) {
		f.StringVar(&base, "base", cmp.Or(os.Getenv("BASE"), pauseBase), baseUsage)
		f.StringVar(&only, "only", strings.Join(parts, ","), "comma-separated `parts` to run")
		f.IntVar(&b.kills, "kills", 60, "number of kills per revision in the part kill")
		f.IntVar(&b.handovers, "handovers", 20, "number of handovers per revision in the part handover")
		f.IntVar(&b.runs, "runs", 3, "number of trials per figure in the parts frozen, rows and sessions")
		f.IntVar(&b.mib, "mib", 1024, "size of the rows in the part rows, in MiB")
		f.IntVar(&b.sessions, "sessions", manySessions, "number of sessions in the part sessions")
	}, func() (err error) {
		b.only = strings.Split(only, ",")
		for _, part := range b.only {
			err = errors.Join(err, cli.ErrorIf(!slices.Contains(parts, part), "unknown part %q", part))
		}
		return errors.Join(err, cli.ErrorIf(base == "", "-base must not be empty"),
			cli.ErrorIf(min(b.kills, b.handovers, b.runs, b.mib, b.sessions) < 1, "every number must be positive"))
	})
	return base, err
}

// run measures the selected series. If one fails, the others still run.
func (b *pauseBench) run(ctx context.Context) (err error) {
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	b.etcd = etcd.Addr

	for _, s := range b.series() {
		if slices.Contains(b.only, s.part) && ctx.Err() == nil {
			err = errors.Join(err, b.measure(ctx, s))
		}
	}
	return errors.Join(err, context.Cause(ctx))
}

// measure runs a series, in which the revisions take turns, and prints its figures.
func (b *pauseBench) measure(ctx context.Context, s pauseSeries) error {
	samples := [2]map[string][]float64{{}, {}}
	for round := range s.runs {
		for _, revision := range revisionOrder(round) {
			if revision == atBase && !s.withBase {
				continue
			}

			values, err := b.runTrial(ctx, s.trial, revision)
			if err != nil {
				return fmt.Errorf("%s, %s: %w", s.part, rowsRevisions[revision], err)
			}
			for _, name := range slices.Sorted(maps.Keys(values)) {
				fmt.Fprintf(b.progress, "round %d, %s: %s %.1f\n", round+1, rowsRevisions[revision], name, values[name])
				samples[revision][name] = append(samples[revision][name], values[name])
			}
		}
	}

	for _, name := range slices.Sorted(maps.Keys(samples[atTree])) {
		b.print(name, samples[atTree][name], samples[atBase][name])
	}
	return nil
}

func (b *pauseBench) runTrial(ctx context.Context, trial pauseTrial, revision int) (map[string]float64, error) {
	ctx, cancel := context.WithTimeout(ctx, pauseTrialTimeout)
	defer cancel()

	g, err := startPauseFleet(ctx, b.programs[revision], b.etcd)
	defer g.stop()
	if err != nil {
		return nil, err
	}
	return trial(ctx, g)
}

// print prints the medians of a figure. before is empty if the base revision was not measured.
func (b *pauseBench) print(name string, now, before []float64) {
	fmt.Fprintf(b.out, "%s=%.1f\n", name, stats.Median(now))
	if len(before) == 0 {
		return
	}
	fmt.Fprintf(b.out, "before_%s=%.1f\n", name, stats.Median(before))

	if ratioName, ok := pauseRatios[name]; ok {
		var ratios []float64
		for i := range now {
			ratios = append(ratios, now[i]/before[i])
		}
		printMedian(b.out, ratioName, ratios)
	}
}

package workload

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/measure"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/report"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// largeSizes are the columns of the table of large requests.
var largeSizes = []struct {
	title string
	bytes int
}{{"1 KiB", 1 << 10}, {"16 KiB", 16 << 10}, {"128 KiB", 128 << 10}, {"1 MiB", 1 << 20}}

// largeSystems are its rows.
var largeSystems = []figureRow{
	{"stable-principal", "`Stable` with a principal, as `server.Main` has"},
	{"stable", "`Stable` without one"},
	{"hashicorp", "hashicorp/raft"},
}

// largeConfig holds the flags of the benchmark large.
type largeConfig struct {
	rounds    int
	window    time.Duration
	reference string
}

// Large prints the CPU time of large requests, and writes that table into the reference.
func Large(args []string, out, errOut io.Writer) (err error) {
	var cfg largeConfig
	err = cli.Parse("large", args, errOut, func(f *flag.FlagSet) {
		f.IntVar(&cfg.rounds, "rounds", 7, "number of measurement windows per system and size")
		f.DurationVar(&cfg.window, "window", 400*time.Millisecond, "duration of one measurement window")
		referenceVar(f, &cfg.reference)
	}, func() error {
		return cli.ErrorIf(cfg.rounds < 1 || cfg.window <= 0, "-rounds and -window must be positive")
	})
	if err != nil {
		return err
	}

	ctx, cancel := cli.Interruptible(time.Hour)
	defer cancel()
	cond := meter.Observe(ctx)
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()

	rows := [][]string{{"Request"}}
	for _, s := range largeSystems {
		rows = append(rows, []string{s.title})
	}
	for _, size := range largeSizes {
		windows, err := cfg.measure(ctx, size.bytes, etcd.Addr, errOut)
		if err != nil {
			return fmt.Errorf("%s: %w", size.title, err)
		}
		rows[0] = append(rows[0], size.title)
		for i, s := range largeSystems {
			ratio := stats.Median(windows.Ratios(measure.FindMetric("cpu"), s.name, "plain"))
			rows[i+1] = append(rows[i+1], fmt.Sprintf("%.2f", ratio))
		}
	}
	cond.End(ctx)

	var b strings.Builder
	fmt.Fprintf(&b, "`make bench NAME=large`, at revision %s. Each cell is CPU per call with %d callers, relative "+
		"to plain gRPC.\nThe processor %s.\n\n", meter.ThisMachine().Revision, scaleCallers, meter.DescribeSHA())
	report.WriteTable(&b, rows)
	fmt.Fprintf(out, "%s# %v\n", &b, cond)
	return publish(cfg.reference, "large", b.String())
}

func (cfg largeConfig) measure(
	ctx context.Context, size int, etcd string, progress io.Writer,
) (measure.Windows, error) {
	names := []string{"plain"}
	for _, s := range largeSystems {
		names = append(names, s.name)
	}
	config := fleet.DefaultConfig()
	config.Request = size

	lineup, err := measure.StartLineup(ctx, names, config, etcd, progress)
	defer lineup.Stop()
	if err != nil {
		return nil, err
	}
	return lineup.Measure(ctx, cfg.rounds, fleet.Load{Callers: scaleCallers, WarmUp: cfg.window / 4, For: cfg.window})
}

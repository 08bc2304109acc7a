package workload

import (
	"context"
	"flag"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/measure"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/report"
)

// Stock prints the cost of stock clients as name=value lines. It writes the comparison with etcd
// into the reference.
func Stock(args []string, out, errOut io.Writer) error {
	cfg := measure.ShortPlan()
	kills := 7
	only := ""
	var reference string
	var printed strings.Builder
	etcd := &etcdComparison{out: io.MultiWriter(out, &printed), progress: errOut}
	err := cli.Parse("stock", args, errOut, func(f *flag.FlagSet) {
		f.IntVar(&cfg.Rounds, "rounds", cfg.Rounds, "number of measurement windows per system")
		f.DurationVar(&cfg.Window, "window", cfg.Window, "duration of one measurement window")
		f.IntVar(&kills, "kills", kills, "number of failovers per client; 0 skips them")
		f.StringVar(&only, "only", "", "measure only this `part`: etcd or counter")
		f.DurationVar(&etcd.window, "etcd-window", 600*time.Millisecond, "replaces -window in the part etcd")
		referenceVar(f, &reference)
		f.StringVar(&etcd.baseProgram, "base-program", "",
			"another `binary` of test/compat/etcdapi/cmd/variants, with which to compare the gets")
	}, func() error {
		if !slices.Contains([]string{"", "etcd", "counter"}, only) {
			return fmt.Errorf("-only: there is no part %q", only)
		}
		return cli.ErrorIf(cfg.Rounds < 1 || cfg.Window <= 0 || etcd.window <= 0 || kills < 0,
			"-rounds and the windows must be positive, and -kills must not be negative")
	})
	if err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(time.Hour)
	defer cancel()

	if only != "counter" {
		etcd.rounds = cfg.Rounds
		etcd.kills = kills
		if err := etcd.run(ctx); err != nil {
			return err
		}

		// A run without kills lacks a row of the table.
		all := parseFigures(printed.String())
		if section := stockSection(all); all.checkComplete() == nil {
			if err := publish(reference, "stock", section); err != nil {
				return err
			}
		}
	}
	if only == "etcd" {
		return nil
	}

	if err := writeStockCPU(ctx, cfg, out, errOut); err != nil || kills == 0 {
		return err
	}
	return writeStockPause(ctx, kills, out, errOut)
}

// stockRows are the ratios in the reference's table.
var stockRows = []figureRow{
	{"get_cpu_x_etcd", "CPU per get"},
	{"auth_get_cpu_x_etcd", "The same with an authenticating interceptor"},
	{"keyed_get_cpu_x_etcd", "The same beside 500 keyed writes per second, including their CPU"},
	{"put_cpu_x_etcd", "CPU per put"},
	{"event_cpu_x_etcd", "CPU per watch event"},
}

func stockSection(all *figures) string {
	rows := [][]string{{"Measurement", "Relative to etcd (95 % interval)"}}
	for _, r := range stockRows {
		rows = append(rows, []string{r.title, all.ratio(r.name)})
	}
	pauses := fmt.Sprintf("%.0f ms, against %.0f ms", all.get("put_pause_ms"), all.get("etcd_put_pause_ms"))
	rows = append(rows, []string{"Pause of puts after `kill -9` of the leader", pauses})

	var b strings.Builder
	fmt.Fprintf(&b, "`make bench NAME=stock BENCHFLAGS='-only etcd'`, at revision %s. `server.Main` gives a small "+
		"heap\n[room to grow](../operations/sizing.md#3-memory). etcd has Go's default, and would gain from a higher "+
		"`GOGC` too.\n\n", meter.ThisMachine().Revision)
	report.WriteTable(&b, rows)
	return b.String()
}

func writeStockCPU(ctx context.Context, cfg measure.Plan, out, progress io.Writer) error {
	const callers = 64
	cfg.Systems = []string{"hashicorp", "stock", "stock-idempotent"}
	cfg.Callers = []int{callers}
	r, err := measure.Run(ctx, cfg, progress)
	if err != nil {
		return err
	}
	for _, s := range cfg.Systems[1:] {
		fmt.Fprintf(out, "%s_cpu_x_hashicorp_%d=%.2f\n", strings.ReplaceAll(s, "-", "_"), callers,
			measure.RelativeRatio(measure.FindMetric("cpu"), r.RoundsFor(s, callers),
				r.RoundsFor("hashicorp", callers)))
	}
	return nil
}

// writeStockPause alternates between the two clients. Each kill has a new group, because the entry
// replica may have become the primary.
func writeStockPause(ctx context.Context, kills int, out, progress io.Writer) error {
	pauses := map[string][]float64{}
	for range kills {
		for _, s := range []string{"stock-idempotent", "reflected"} {
			ms, err := measurePause(ctx, s, "", progress)
			if err != nil {
				return err
			}
			pauses[s] = append(pauses[s], ms)
		}
	}
	stock := stats.Median(pauses["stock-idempotent"])
	library := stats.Median(pauses["reflected"])
	fmt.Fprintf(out, "stock_pause_ms=%.1f\nlibrary_pause_ms=%.1f\nstock_pause_x_library=%.2f\n",
		stock, library, stock/library)
	return nil
}

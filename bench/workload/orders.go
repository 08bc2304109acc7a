package workload

import (
	"context"
	"flag"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/measure"
	"github.com/understudy-rpc/understudy/bench/shop"
)

const ordersCallers = 64

// ordersSystems are the compared systems, with their titles in the reference.
var ordersSystems = []figureRow{
	{"orders", "Understudy, deterministic handlers"},
	{"orders-ordinary", "Understudy, ordinary handlers"},
	{"orders-raft-memdb", "hashicorp/raft with go-memdb"},
	{"orders-raft-maps", "hashicorp/raft with Go maps"},
}

// ordersFigure returns the name of one of a system's figures.
func ordersFigure(system, quantity string) string {
	return strings.ReplaceAll(system, "-", "_") + "_" + quantity
}

// ordersRun is a run of the orders benchmark.
type ordersRun struct {
	rounds, rows, calls int
	out, progress       io.Writer
}

// Orders compares a realistic handler with the same logic on hashicorp/raft, whose state is in
// go-memdb or in Go maps. A call reads five rows, scans five through an index, writes three, and
// appends an event for one subscriber. All systems have mutual TLS and synced logs, receive the
// same calls from 64 callers in alternating windows, and write snapshots by the same rule.
//
// A window includes the CPU time until the servers are idle. The figures are totals, because a
// median would hide the garbage collections and the snapshots. By default every server writes at
// least one snapshot. It prints these figures:
//
//   - orders_cpu_us, orders_ordinary_cpu_us, orders_raft_memdb_cpu_us, orders_raft_maps_cpu_us: CPU
//     time in µs per call, of the client and all servers.
//   - The same with primary_cpu_us, backup_cpu_us and calls_per_s for cpu_us: The primary's part,
//     the mean of the backups' parts, and the throughput.
//   - The same with between_windows_cpu_us: What the servers have used during the windows of other
//     systems, per call. No other figure includes it, so it must be no more than their idle cost.
//   - orders_cpu_x_raft_memdb, orders_ordinary_cpu_x_raft_memdb: The ratios for deterministic and for
//     ordinary handlers.
//   - orders_cpu_x_raft_maps: The ratio for the cheaper of the two.
func Orders(args []string, out, errOut io.Writer) error {
	o := &ordersRun{out: out, progress: errOut}
	err := cli.Parse("orders", args, errOut, func(f *flag.FlagSet) {
		f.IntVar(&o.rounds, "rounds", 8, "number of windows per system")
		f.IntVar(&o.rows, "rows", 200_000, "number of initial rows")
		f.IntVar(&o.calls, "calls", 20_000, "number of calls in a window")
	}, func() error {
		return cli.ErrorIf(o.rounds < 1 || o.calls < 1 || o.rows < shop.MinRows,
			"-rounds and -calls must be positive, and -rows at least %d", shop.MinRows)
	})
	if err != nil {
		return err
	}

	return observe(time.Hour, out, o.measure)
}

// ordersSamples holds the measurements of one system.
type ordersSamples struct {
	windows []fleet.Window
	last    fleet.Reading // at the end of the last window
	between time.Duration // the servers' CPU time between the windows
}

func (o *ordersRun) measure(ctx context.Context, etcd string) error {
	var names []string
	for _, s := range ordersSystems {
		names = append(names, s.name)
	}
	lineup, err := measure.StartLineup(ctx, names, fleet.DefaultConfig(), etcd, o.progress)
	defer lineup.Stop()
	if err != nil {
		return err
	}
	for _, f := range lineup.Fleets {
		fill := control.Command{Do: control.DoFill, YCSB: control.YCSBLoad{Records: o.rows}, For: time.Hour}
		if _, err := f.YCSB(ctx, fill); err != nil {
			return err
		}
		if _, err := new(ordersSamples).addWindow(ctx, f, o.calls/4); err != nil { // warms up
			return err
		}
	}

	samples := make([]ordersSamples, len(names))
	for round := range o.rounds {
		for _, i := range lineup.Order(round) {
			w, err := samples[i].addWindow(ctx, lineup.Fleets[i], o.calls)
			if err != nil {
				return fmt.Errorf("%s: %w", names[i], err)
			}
			fmt.Fprintf(o.progress, "round %d: %s: %.0f µs of CPU per call\n",
				round+1, names[i], measure.FindMetric("cpu").Value(w))
		}
	}

	lineup.PrintNotes(o.out)
	for i, name := range names {
		o.printSystem(name, samples[i])
	}
	cpu := func(i int) []float64 { return collectFigure(samples[i].windows, measure.FindMetric("cpu").Value) }
	o.printRatios(cpu(0), cpu(1), cpu(2), cpu(3))
	return nil
}

// addWindow measures some calls, until the servers are idle again.
func (s *ordersSamples) addWindow(ctx context.Context, f *fleet.Fleet, calls int) (w fleet.Window, _ error) {
	before, err := f.Usage(ctx)
	if err != nil {
		return w, err
	}
	for i, earlier := range s.last.Servers {
		s.between += before.Servers[i].Since(earlier).CPU()
	}

	load := control.Command{Do: control.DoLoad, Callers: ordersCallers, YCSB: control.YCSBLoad{Limit: calls},
		For: time.Hour}
	r, err := f.YCSB(ctx, load)
	if err != nil {
		return w, err
	}
	if _, err := f.AwaitIdle(ctx); err != nil {
		return w, err
	}
	if s.last, err = f.Usage(ctx); err != nil {
		return w, err
	}
	v, err := f.View(ctx)
	if err != nil {
		return w, err
	}

	w = fleet.Window{LoadReport: r.LoadReport, Client: s.last.Client.Since(before.Client)}
	for i, server := range s.last.Servers {
		if used := server.Since(before.Servers[i]); i == v.Leader() {
			w.Primary = used
		} else {
			w.Backups = w.Backups.Plus(used)
		}
	}
	s.windows = append(s.windows, w)
	return w, nil
}

// printSystem prints a system's totals per call. All windows have the same number of calls.
func (o *ordersRun) printSystem(system string, s ordersSamples) {
	printFigure := func(quantity string, value float64) {
		fmt.Fprintf(o.out, "%s=%.0f\n", ordersFigure(system, quantity), value)
	}
	mean := func(metric string) float64 {
		return stats.Sum(collectFigure(s.windows, measure.FindMetric(metric).Value)) / float64(o.rounds)
	}
	calls := float64(o.rounds * o.calls)
	backups := float64(len(s.last.Servers) - 1)
	seconds := stats.Sum(collectFigure(s.windows, func(w fleet.Window) float64 { return w.Elapsed.Seconds() }))

	printFigure("cpu_us", mean("cpu"))
	printFigure("primary_cpu_us", mean("cpu_primary"))
	printFigure("backup_cpu_us", mean("cpu_backups")/backups)
	printFigure("calls_per_s", calls/seconds)
	printFigure("between_windows_cpu_us", stats.Microseconds(s.between)/calls)
}

// printRatios prints the ratios of the total CPU times. Each argument has a value for each round.
func (o *ordersRun) printRatios(deterministic, ordinary, memDB, maps []float64) {
	printRatio := func(name string, ours, theirs []float64) {
		low, high := stats.RatioInterval(ours, theirs)
		printEstimate(o.out, name, stats.Sum(ours)/stats.Sum(theirs), low, high)
	}
	cheaper := ordinary
	if stats.Sum(deterministic) < stats.Sum(ordinary) {
		cheaper = deterministic
	}
	printRatio("orders_cpu_x_raft_memdb", deterministic, memDB)
	printRatio("orders_ordinary_cpu_x_raft_memdb", ordinary, memDB)
	printRatio("orders_cpu_x_raft_maps", cheaper, maps)
}

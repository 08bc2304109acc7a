package workload

import (
	"context"
	"flag"
	"fmt"
	"io"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/measure"
	"github.com/understudy-rpc/understudy/bench/shop"
)

const ordersCallers = 64

// ordersNames are the systems, in the order of their figures.
var ordersNames = []string{"orders", "orders-ordinary", "orders-raft-memdb", "orders-raft-maps"}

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

func (o *ordersRun) measure(ctx context.Context, etcd string) error {
	lineup, err := measure.StartLineup(ctx, ordersNames, fleet.DefaultConfig(), etcd, o.progress)
	defer lineup.Stop()
	if err != nil {
		return err
	}
	for _, f := range lineup.Fleets {
		fill := control.Command{Do: control.DoFill, YCSB: control.YCSBLoad{Records: o.rows}, For: time.Hour}
		if _, err := f.YCSB(ctx, fill); err != nil {
			return err
		}
		if _, err := o.window(ctx, f, o.calls/4); err != nil { // warms up
			return err
		}
	}

	times := make([][]float64, len(ordersNames)) // µs per call, by system and round
	for round := range o.rounds {
		for _, i := range lineup.Order(round) {
			us, err := o.window(ctx, lineup.Fleets[i], o.calls)
			if err != nil {
				return fmt.Errorf("%s: %w", ordersNames[i], err)
			}
			times[i] = append(times[i], us)
			fmt.Fprintf(o.progress, "round %d: %s: %.0f µs of CPU per call\n", round+1, ordersNames[i], us)
		}
	}

	lineup.PrintNotes(o.out)
	o.print(times[0], times[1], times[2], times[3])
	return nil
}

// window returns the CPU time per call of all processes, in microseconds.
func (o *ordersRun) window(ctx context.Context, f *fleet.Fleet, calls int) (float64, error) {
	before, err := f.Usage(ctx)
	if err != nil {
		return 0, err
	}
	load := control.Command{Do: control.DoLoad, Callers: ordersCallers, YCSB: control.YCSBLoad{Limit: calls},
		For: time.Hour}
	if _, err := f.YCSB(ctx, load); err != nil {
		return 0, err
	}
	if _, err := f.AwaitIdle(ctx); err != nil {
		return 0, err
	}
	after, err := f.Usage(ctx)
	if err != nil {
		return 0, err
	}

	used := after.Client.Since(before.Client).CPU()
	for i, server := range after.Servers {
		used += server.Since(before.Servers[i]).CPU()
	}
	return stats.Microseconds(used) / float64(calls), nil
}

func (o *ordersRun) print(deterministic, ordinary, memDB, maps []float64) {
	printMean := func(name string, times []float64) {
		fmt.Fprintf(o.out, "%s_cpu_us=%.0f\n", name, stats.Sum(times)/float64(len(times)))
	}
	printMean("orders", deterministic)
	printMean("orders_ordinary", ordinary)
	printMean("orders_raft_memdb", memDB)
	printMean("orders_raft_maps", maps)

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

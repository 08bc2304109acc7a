package workload

import (
	"context"
	"flag"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/bench/control"
	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/measure"
	"github.com/understudy-rpc/understudy/bench/shop"
)

const (
	ordersCallers  = 64
	maxWarmUpCalls = 10_000 // as many as the events that the topic keeps
)

// raftSystems are the systems of the part raft, with their titles in the reference.
var raftSystems = []figureRow{
	{"orders", "Understudy, deterministic handlers"},
	{"orders-ordinary", "Understudy, ordinary handlers"},
	{"orders-raft-memdb", "hashicorp/raft with go-memdb"},
	{"orders-raft-maps", "hashicorp/raft with Go maps"},
}

// postgresSystems are likewise those of the part postgres.
var postgresSystems = []figureRow{
	{"orders-ordinary", "Understudy, library client"},
	{"orders-stock", "Understudy, stock client at the primary"},
	{"orders-postgres", "PostgreSQL, with the logic in Go"},
	{"orders-postgres-sql", "PostgreSQL, with the logic in one statement"},
}

// postgresReaders omits the system with one statement, which leaves the stored rows stale.
var postgresReaders = postgresSystems[:3]

// ordersFigure returns the name of one of a system's figures.
func ordersFigure(system, quantity string) string {
	return strings.ReplaceAll(system, "-", "_") + "_" + quantity
}

// ordersRun is a run of the orders benchmark.
type ordersRun struct {
	rows                int
	runs, rounds, calls int // of the part raft
	windows             int // of the part postgres
	etcd                string
	out, progress       io.Writer
}

// Orders compares a realistic handler with the same logic on PostgreSQL and on hashicorp/raft. A
// write reads five rows, scans five through an index, writes three, and appends an event for one
// subscriber. A read returns a customer and five orders. All systems have TLS and synced logs, and
// receive the same calls from 64 callers in alternating windows. Their replies must have the same
// checksums. A window includes the CPU time until the servers are idle. The figures are totals,
// because a median would hide the garbage collections and the snapshots.
//
// The part postgres has ordinary handlers, and many short windows, because a machine's speed can
// change twofold within minutes. The part raft has long windows, for the collections of go-memdb
// and so that every server writes a snapshot, by the same rule. Its ratios vary between runs, so
// it starts all processes three times, and prints their range. The figures are:
//
//   - orders_write_cpu_x_postgres, orders_read_cpu_x_postgres, and the same with stock_write and
//     stock_read: The ratios of the CPU time of the client and all servers.
//   - orders_write_cpu_x_postgres_sql, orders_stock_write_cpu_x_postgres_sql: The same against one
//     statement.
//   - orders_cpu_x_raft_memdb, orders_ordinary_cpu_x_raft_memdb: The ratios for deterministic and for
//     ordinary handlers. orders_ordinary_cpu_x_raft_maps is that against Go maps.
//   - For each system, and in the part postgres for its write and its read: cpu_us per call, and its
//     parts primary_cpu_us and backup_cpu_us; calls_per_s; primary_kb, which a call allocates; and
//     between_windows_cpu_us, which the servers have used per call during the windows of others.
//     No other figure includes that, so it must be no more than their idle cost.
func Orders(args []string, out, errOut io.Writer) error {
	o := &ordersRun{out: out, progress: errOut}
	list := func() []benchPart { return []benchPart{{"postgres", o.comparePostgres}, {"raft", o.compareRaft}} }
	// parseParts adds the flag -only, and returns the parts of list that it selects. The two
	// functions declare the other flags, and check their values.
	parts, err := parseParts("orders", args, errOut, list, func(f *flag.FlagSet) {
		f.IntVar(&o.rows, "rows", 200_000, "number of initial rows")
		f.IntVar(&o.windows, "windows", 50, "postgres: number of windows of 1,000 calls, per system and kind of call")
		f.IntVar(&o.runs, "runs", 3, "raft: number of runs")
		f.IntVar(&o.rounds, "rounds", 8, "raft: number of windows per system and run")
		f.IntVar(&o.calls, "calls", 20_000, "raft: number of calls in a window")
	}, func() error {
		return cli.ErrorIf(min(o.windows, o.runs, o.rounds, o.calls) < 1 || o.rows < shop.MinRows,
			"-windows, -runs, -rounds and -calls must be positive, and -rows at least %d", shop.MinRows)
	})
	if err != nil {
		return err
	}

	// observe starts an etcd, limits the run's duration, and prints the conditions of the machine.
	return observe(2*time.Hour, out, func(ctx context.Context, etcd string) error {
		o.etcd = etcd
		return runParts(ctx, parts)
	})
}

// comparePostgres runs the part postgres. Its systems are, in order: Understudy with a library
// client and with a stock client, PostgreSQL with the logic in Go, and PostgreSQL with the logic in
// SQL. A stock client is a plain gRPC connection, without the library.
func (o *ordersRun) comparePostgres(ctx context.Context) error {
	const calls = 1000
	lineup, err := o.start(ctx, postgresSystems)
	defer lineup.Stop()
	if err != nil {
		return err
	}
	// Limit is the number of calls in a window. They are all writes, or with Reads: 1 all reads.
	writes, err := o.alternate(ctx, lineup, o.windows, control.YCSBLoad{Limit: calls})
	if err != nil {
		return err
	}

	// The last system differs from the third only in its writes.
	readers := &measure.Lineup{Fleets: lineup.Fleets[:len(postgresReaders)]}
	reads, err := o.alternate(ctx, readers, o.windows, control.YCSBLoad{Limit: calls, Reads: 1})
	if err != nil {
		return err
	}

	for i, s := range writes {
		o.printSystem(postgresSystems[i].name+"-write", s)
	}
	for i, s := range reads {
		o.printSystem(postgresSystems[i].name+"-read", s)
	}
	for i, client := range []string{"orders", "orders_stock"} {
		o.printRatio(client+"_write_cpu_x_postgres", writes[i].cpu(), writes[2].cpu())
		o.printRatio(client+"_write_cpu_x_postgres_sql", writes[i].cpu(), writes[3].cpu())
		o.printRatio(client+"_read_cpu_x_postgres", reads[i].cpu(), reads[2].cpu())
	}
	return nil
}

// compareRaft runs the part raft. Its systems are, in order: Understudy with deterministic and with
// ordinary handlers, and Raft with go-memdb and with maps.
func (o *ordersRun) compareRaft(ctx context.Context) error {
	all := make([]ordersSamples, len(raftSystems))
	cpuOfRuns := make([][]float64, len(raftSystems))
	for range o.runs {
		var samples []ordersSamples
		lineup, err := o.start(ctx, raftSystems)
		if err == nil {
			samples, err = o.alternate(ctx, lineup, o.rounds, control.YCSBLoad{Limit: o.calls})
		}
		// start requires this even after an error.
		lineup.Stop()
		if err != nil {
			return err
		}
		// Pool the windows of all runs for printSystem. For the ratios, each run is one sample.
		for i, s := range samples {
			all[i] = ordersSamples{append(all[i].windows, s.windows...), s.last, all[i].between + s.between}
			cpuOfRuns[i] = append(cpuOfRuns[i], stats.Sum(s.cpu()))
		}
	}

	for i, s := range all {
		o.printSystem(raftSystems[i].name, s)
	}
	o.printRatio("orders_cpu_x_raft_memdb", cpuOfRuns[0], cpuOfRuns[2])
	o.printRatio("orders_ordinary_cpu_x_raft_memdb", cpuOfRuns[1], cpuOfRuns[2])
	o.printRatio("orders_ordinary_cpu_x_raft_maps", cpuOfRuns[1], cpuOfRuns[3])
	return nil
}

// start starts and fills the systems. The caller must stop them even if it returns an error. The
// lineup has one fleet for each system: the processes of its servers and of its client.
func (o *ordersRun) start(ctx context.Context, systems []figureRow) (*measure.Lineup, error) {
	var names []string
	for _, s := range systems {
		names = append(names, s.name)
	}
	lineup, err := measure.StartLineup(ctx, names, fleet.DefaultConfig(), o.etcd, o.progress)
	// The client shares the command and the method of the benchmark YCSB. Records is the number of
	// rows to create, and For only a time limit.
	fill := control.Command{Do: control.DoFill, YCSB: control.YCSBLoad{Records: o.rows}, For: time.Hour}
	for i := 0; i < len(names) && err == nil; i++ {
		_, err = lineup.Fleets[i].YCSB(ctx, fill)
	}
	return lineup, err
}

// alternate warms the systems up, and then measures one window of each in every round.
func (o *ordersRun) alternate(
	ctx context.Context, lineup *measure.Lineup, rounds int, load control.YCSBLoad,
) ([]ordersSamples, error) {
	// The notes report what may have distorted the figures, such as a server that dropped out.
	defer lineup.PrintNotes(o.out)
	// The warm-up fills the topic, so that the measured writes also drop old events. A short run
	// warms up no longer than it measures. The samples of the warm-up are discarded.
	warmUp := load
	warmUp.Limit = min(maxWarmUpCalls, rounds*load.Limit)
	for _, f := range lineup.Fleets {
		if _, err := new(ordersSamples).addWindow(ctx, f, warmUp); err != nil {
			return nil, fmt.Errorf("%s: %w", f.System.Name, err)
		}
	}

	samples := make([]ordersSamples, len(lineup.Fleets))
	for round := range rounds {
		checksums := make([]int64, len(samples))
		// Every second round has the reverse order, which cancels a drift of the machine's speed.
		for _, i := range lineup.Order(round) {
			f := lineup.Fleets[i]
			var err error
			if checksums[i], err = samples[i].addWindow(ctx, f, load); err != nil {
				return nil, fmt.Errorf("%s: %w", f.System.Name, err)
			}
			fmt.Fprintf(o.progress, "round %d: %s: %.0f µs of CPU per call\n",
				round+1, f.System.Name, samples[i].cpu()[round])
		}
		if slices.Min(checksums) != slices.Max(checksums) {
			return nil, fmt.Errorf("the replies differ in round %d: their checksums are %v", round+1, checksums)
		}
	}
	return samples, nil
}

// ordersSamples holds the measurements of one system. All windows have the same number of calls.
type ordersSamples struct {
	windows []fleet.Window
	last    fleet.Reading // at the end of the last window
	between time.Duration // the servers' CPU time between the windows
}

// cpu returns the CPU time per call in each window.
func (s ordersSamples) cpu() []float64 {
	// The metric cpu is in microseconds, and covers the client and all servers.
	return collectFigure(s.windows, measure.FindMetric("cpu").Value)
}

// addWindow measures one window: the calls of load, and the time until the servers are idle again.
// It returns the checksum of the replies.
func (s *ordersSamples) addWindow(ctx context.Context, f *fleet.Fleet, load control.YCSBLoad) (int64, error) {
	// Usage reads what each of the system's processes has consumed since its start.
	before, err := f.Usage(ctx)
	if err != nil {
		return 0, err
	}

	// Count separately what the servers have used since this system's previous window.
	for i, earlier := range s.last.Servers {
		s.between += before.Servers[i].Since(earlier).CPU()
	}

	// YCSB has the client make the calls, and waits until every server has executed the writes.
	// load.Limit ends the window, so For is only a time limit.
	r, err := f.YCSB(ctx, control.Command{Do: control.DoLoad, Callers: ordersCallers, YCSB: load, For: time.Hour})
	if err != nil {
		return 0, err
	}
	if _, err := f.AwaitIdle(ctx); err != nil {
		return 0, err
	}
	if s.last, err = f.Usage(ctx); err != nil {
		return 0, err
	}
	// Ask the servers which of them is the primary, to separate its usage from that of the backups.
	v, err := f.View(ctx)
	if err != nil {
		return 0, err
	}

	w := fleet.Window{LoadReport: r.LoadReport, Client: s.last.Client.Since(before.Client)}
	for i, server := range s.last.Servers {
		if used := server.Since(before.Servers[i]); i == v.Leader() {
			w.Primary = used
		} else {
			w.Backups = w.Backups.Plus(used)
		}
	}
	s.windows = append(s.windows, w)
	return r.Checksum, nil
}

// printSystem prints a system's totals per call.
func (o *ordersRun) printSystem(system string, s ordersSamples) {
	printFigure := func(quantity string, value float64) {
		fmt.Fprintf(o.out, "%s=%.0f\n", ordersFigure(system, quantity), value)
	}
	// Each of these metrics is a window's CPU time per call in microseconds. cpu_backups is the sum
	// of all backups.
	mean := func(metric string) float64 {
		return stats.Sum(collectFigure(s.windows, measure.FindMetric(metric).Value)) / float64(len(s.windows))
	}
	calls := float64(len(s.windows) * s.windows[0].Calls)
	backups := float64(max(1, len(s.last.Servers)-1)) // one server stands for all of PostgreSQL
	seconds := stats.Sum(collectFigure(s.windows, func(w fleet.Window) float64 { return w.Elapsed.Seconds() }))
	bytes := collectFigure(s.windows, func(w fleet.Window) float64 { return float64(w.Primary.AllocBytes) })

	printFigure("cpu_us", mean("cpu"))
	printFigure("primary_cpu_us", mean("cpu_primary"))
	printFigure("backup_cpu_us", mean("cpu_backups")/backups)
	printFigure("calls_per_s", calls/seconds)
	printFigure("primary_kb", stats.Sum(bytes)/calls/1000)
	printFigure("between_windows_cpu_us", stats.Microseconds(s.between)/calls)
}

// printRatio prints the ratio of two total CPU times, whose samples are pairs. With three pairs,
// the interval is their range.
func (o *ordersRun) printRatio(name string, ours, theirs []float64) {
	// RatioInterval resamples the pairs to estimate a confidence interval, whose bounds are printed
	// as name_low and name_high.
	low, high := stats.RatioInterval(ours, theirs)
	printEstimate(o.out, name, stats.Sum(ours)/stats.Sum(theirs), low, high)
}

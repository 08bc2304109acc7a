package workload

import (
	"cmp"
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
	"github.com/understudy-rpc/understudy/bench/report"
)

// The production systems, with mutual TLS and synced logs.
const (
	productionSystem = "main-table-journal"
	productionRaft   = "hashicorp-tls-disk"
	productionKV     = "kv-main"
	productionRaftKV = "kv-hashicorp-tls"
)

// loneRate is so low that calls rarely share a message or a sync.
const loneRate = 30

const windowUsage = "duration of one window; those at 30 calls/s are four times as long"

// A cpuLoad is a load on the counter service, under which the CPU time per call is compared.
type cpuLoad struct {
	name, title string
	load        fleet.Load // without durations
	sessions    int        // 0 means 1
	request     int        // in bytes; 0 means the default
	streams     bool
	system      string // replaces productionSystem
}

// cpuLoads include the loads at which Raft is cheaper, so that the selection does not mislead.
var cpuLoads = []cpuLoad{
	{name: "30_per_s", title: "30 calls/s", load: fleet.Load{Rate: loneRate}},
	{name: "800_per_s", title: "800 calls/s", load: fleet.Load{Rate: 800}},
	{name: "64_callers", title: "64 callers on one connection", load: fleet.Load{Callers: 64}},
	{name: "64_connections", title: "64 callers on 64 connections", load: fleet.Load{Callers: 64}, sessions: 64},
	{name: "stock", title: "64 callers of a [stock client](../guides/stock-clients.md)",
		load: fleet.Load{Callers: 64}, system: "main-table-journal-stock"},
	{name: "large", title: "16 callers with requests of 16 KiB", load: fleet.Load{Callers: 16}, request: 16 << 10},
	// The service has its streaming methods only with a Go map as its state.
	{name: "streams", title: "16 [streams](../guides/streams.md), per message", load: fleet.Load{Callers: 16},
		streams: true, system: "main-journal"},
}

// A ycsbWorkload is one of YCSB's core workloads.
type ycsbWorkload struct {
	name  string
	reads float64 // the fraction of the operations
}

var ycsbWorkloads = []ycsbWorkload{{"a", 0.5}, {"b", 0.95}}

// defaultsRun is a run of the defaults benchmark.
type defaultsRun struct {
	rounds, records int
	window          time.Duration
	etcd            string
	out, progress   io.Writer
}

func (d *defaultsRun) parts() (parts []benchPart) {
	for _, l := range cpuLoads {
		parts = append(parts, benchPart{l.name, func(ctx context.Context) error {
			return d.measureCPU(ctx, l, cmp.Or(l.system, productionSystem), productionRaft)
		}})
	}
	return append(parts, benchPart{"ycsb", d.measureYCSB})
}

// Defaults compares the CPU time and the throughput of the production setup with hashicorp/raft's.
// It prints these figures:
//
//   - cpu_us_LOAD, baseline_cpu_us_LOAD: CPU time in µs per call, of the client and all servers.
//   - cpu_x_baseline_LOAD: The median of their ratios in each round.
//   - ycsb_a_per_s, baseline_ycsb_a_per_s, ycsb_a_x_baseline: The throughput in YCSB A, and its
//     ratio; also with b.
func Defaults(args []string, out, errOut io.Writer) error {
	d := &defaultsRun{out: out, progress: errOut}
	parts, err := parseParts("defaults", args, errOut, d.parts, func(f *flag.FlagSet) {
		f.IntVar(&d.rounds, "rounds", 12, "number of windows per system and load")
		f.DurationVar(&d.window, "window", 500*time.Millisecond, windowUsage)
		f.IntVar(&d.records, "records", 100_000, "number of YCSB records; the number of operations is proportional")
	}, func() error {
		return cli.ErrorIf(d.rounds < 1 || d.window <= 0 || d.records < d.rounds,
			"-rounds and -window must be positive, and -records at least -rounds")
	})
	if err != nil {
		return err
	}

	return observe(time.Hour, out, func(ctx context.Context, etcd string) error {
		d.etcd = etcd
		return runParts(ctx, parts)
	})
}

// measureCPU prints the CPU time per call of a system and of a baseline, and their ratio.
func (d *defaultsRun) measureCPU(ctx context.Context, l cpuLoad, system, baseline string) error {
	fmt.Fprintln(d.progress, l.title)
	cfg := fleet.DefaultConfig()
	cfg.Sessions = l.sessions
	cfg.Request = cmp.Or(l.request, cfg.Request)
	cfg.Streams = l.streams
	lineup, err := measure.StartLineup(ctx, []string{system, baseline}, cfg, d.etcd, d.progress)
	defer lineup.Stop()
	if err != nil {
		return err
	}

	load := l.load
	load.WarmUp = d.window * 2 / 3 // a primary needs time to notice the load
	load.For = d.window
	if load.Rate == loneRate {
		load.For *= 4 // includes the work that a replica does once a second
	}
	windows, err := lineup.Measure(ctx, d.rounds, load)
	lineup.PrintNotes(d.out)
	if err != nil {
		return err
	}

	cpu := measure.FindMetric("cpu")
	printMedian(d.out, "cpu_us_"+l.name, windows.Values(cpu, system))
	printMedian(d.out, "baseline_cpu_us_"+l.name, windows.Values(cpu, baseline))
	printMedian(d.out, "cpu_x_baseline_"+l.name, windows.Ratios(cpu, system, baseline))
	return nil
}

// measureYCSB gives both systems the same operations, and compares their total times. A median of
// the windows would hide the checkpoints.
func (d *defaultsRun) measureYCSB(ctx context.Context) error {
	names := []string{productionKV, productionRaftKV}
	lineup, err := measure.StartLineup(ctx, names, fleet.DefaultConfig(), d.etcd, d.progress)
	defer lineup.Stop()
	if err != nil {
		return err
	}

	fill := control.Command{Do: control.DoFill, YCSB: control.YCSBLoad{Records: d.records}}
	for _, f := range lineup.Fleets {
		if _, err := f.YCSB(ctx, fill); err != nil {
			return err
		}
		if _, err := f.AwaitIdle(ctx); err != nil {
			return err
		}
	}

	for _, w := range ycsbWorkloads {
		times, err := d.ycsbRounds(ctx, lineup, w)
		if err != nil {
			return err
		}

		ours := times[productionKV]
		theirs := times[productionRaftKV]
		low, high := stats.RatioInterval(theirs, ours)
		fmt.Fprintf(d.out, "ycsb_%s_per_s=%.0f\n", w.name, perSecond(ours))
		fmt.Fprintf(d.out, "baseline_ycsb_%s_per_s=%.0f\n", w.name, perSecond(theirs))
		printEstimate(d.out, "ycsb_"+w.name+"_x_baseline", perSecond(ours)/perSecond(theirs), low, high)
	}

	lineup.PrintNotes(d.out)
	return nil
}

// perSecond returns the throughput over rounds of equal size, from their µs per operation.
func perSecond(times []float64) float64 { return 1e6 * float64(len(times)) / stats.Sum(times) }

// ycsbRounds returns the microseconds per operation of each system in each round.
func (d *defaultsRun) ycsbRounds(
	ctx context.Context, lineup *measure.Lineup, w ycsbWorkload,
) (map[string][]float64, error) {
	operations := 4 * d.records // at 50 % reads, the updates then total twice the state
	if w.reads > 0.5 {
		operations = 2 * d.records // too few updates for a checkpoint in either case
	}
	load := control.YCSBLoad{Records: d.records, Reads: w.reads, Limit: operations / d.rounds}
	times := map[string][]float64{}
	for round := range d.rounds {
		for _, i := range lineup.Order(round) {
			f := lineup.Fleets[i]
			us, err := d.ycsbWindow(ctx, f, load)
			if err != nil {
				return nil, fmt.Errorf("%s: %w", f.System.Name, err)
			}
			times[f.System.Name] = append(times[f.System.Name], us)
			fmt.Fprintf(d.progress, "round %d: %s: %s µs per operation of workload %s\n", round+1, f.System.Name,
				report.Number(us), w.name)
		}
	}
	return times, nil
}

// ycsbWindow returns the time per operation in a closed loop, in microseconds. It warms up with
// reads, which cannot cause a checkpoint.
func (d *defaultsRun) ycsbWindow(ctx context.Context, f *fleet.Fleet, load control.YCSBLoad) (float64, error) {
	_, err := f.YCSB(ctx, control.Command{Do: control.DoLoad, YCSB: control.YCSBLoad{Records: d.records, Reads: 1},
		For: d.window / 4})
	if err != nil {
		return 0, err
	}
	r, err := f.YCSB(ctx, control.Command{Do: control.DoLoad, YCSB: load, For: time.Hour})
	if err == nil {
		_, err = f.AwaitIdle(ctx)
	}
	return stats.Microseconds(r.Elapsed) / float64(r.Calls), err
}

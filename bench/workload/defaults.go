package workload

import (
	"context"
	"errors"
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
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/report"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// A ratio is a figure of one system, divided by that of another.
type ratio struct{ prefix, system, baseline string }

var (
	toRaft        = ratio{"", "main", "hashicorp-tls"}
	stockToRaft   = ratio{"stock_", "main-stock", "hashicorp-tls"}
	fsyncToRaft   = ratio{"fsync_", "main-journal", "hashicorp-tls-disk"}
	ycsbToRaft    = ratio{"", "kv-main", "kv-hashicorp-tls"}
	libraryToRaft = ratio{"library_", "default", "hashicorp"}

	// Raft has neither the token nor the idempotency key of this stock client.
	stockKeyToRaft = ratio{"stock_key_", "main-stock-key", "hashicorp-tls"}

	// The systems with table_ keep their counters in a keyed table, and all others in a Go map.
	tableToRaft = ratio{"table_", "main-table", "hashicorp-tls"}
	tableRatios = []ratio{
		tableToRaft,
		{"table_token_", "main-table-token", "hashicorp-token"},
		{"table_stock_", "main-table-stock", "hashicorp-tls"},
		{"table_stock_key_", "main-table-stock-key", "hashicorp-tls"},
	}
	journalRatios = []ratio{fsyncToRaft, {"table_fsync_", "main-table-journal", "hashicorp-tls-disk"}}

	// The ratios with rpc_ show what multiplexing gains.
	tokenRatios = []ratio{
		{"token_", "main-token", "hashicorp-token"},
		{"rpc_token_", "main-token-rpc", "hashicorp-token"},
		{"unique_token_", "main-unique-token", "hashicorp-unique-token"},
		{"rpc_unique_token_", "main-unique-token-rpc", "hashicorp-unique-token"},
	}

	// These systems have the bare library, because the ports of server.Main cannot have a delay.
	latencyRatios = []ratio{
		{"reflected_", "reflected", "plain"}, {"stable_", "default", "plain"}, {"raft_", "hashicorp", "plain"},
	}
)

// A cpuLoad is a load on the counter service, under which the CPU time per call is compared.
type cpuLoad struct {
	part     string // for the -only flag
	pattern  string // turns a quantity, such as cpu_x_raft, into the name of a figure
	title    string
	load     fleet.Load // without durations, unless the load depends on them
	sessions int
	ratios   []ratio // in addition to toRaft
}

// name returns the name of a figure under this load.
func (l cpuLoad) name(quantity string) string { return fmt.Sprintf(l.pattern, quantity) }

func atRate(rate int) cpuLoad {
	return cpuLoad{part: "rates", pattern: fmt.Sprintf("%%s_%d_per_s", rate), ratios: []ratio{tableToRaft},
		title: fmt.Sprintf("%d calls/s with Poisson arrivals", rate), load: fleet.Load{Rate: float64(rate)}}
}

// burstLoad rests for longer than a primary needs to leave the busy mode.
var burstLoad = fleet.Load{
	Callers: 16, WarmUp: time.Millisecond, Rest: 1100 * time.Millisecond, For: 200 * time.Millisecond,
}

var manyCallers = cpuLoad{
	"cpu", "%s_64", "64 callers on one connection", fleet.Load{Callers: 64}, 1,
	[]ratio{stockToRaft, stockKeyToRaft, libraryToRaft},
}

var cpuLoads = []cpuLoad{
	atRate(100), atRate(400), atRate(800), atRate(2000), atRate(4000),
	{"cpu", "burst_%s", "16 callers for 200 ms, after a rest", burstLoad, 1, nil},
	{"cpu", "%s_2", "2 callers", fleet.Load{Callers: 2}, 1, nil},
	manyCallers,
	{"cpu", "%s_64_connections", "64 callers on 64 connections", fleet.Load{Callers: 64}, 64, nil},
}

// tokenLoads are the loads under which tokenRatios are measured.
var tokenLoads = []cpuLoad{atRate(800), manyCallers}

// The parts of the benchmark, in the order in which they run. The optional ones run only on
// request.
var (
	defaultParts = []string{
		"slowdisk", "failover", "lone", "rates", "cpu", "tables", "journals", "tokens", "latency", "ycsb",
	}
	optionalParts = []string{"disk", "slowest"}
)

// defaultsRun is a run of the defaults benchmark.
type defaultsRun struct {
	parts           []string
	rounds, records int
	window          time.Duration
	etcd            string
	out, progress   io.Writer
}

// Defaults prints the name=value lines that README.md describes, and a last line with the
// conditions of the run. If a measurement fails, it takes the others and then returns the error.
func Defaults(args []string, out, errOut io.Writer) error {
	d := &defaultsRun{out: out, progress: errOut}
	known := slices.Concat(defaultParts, optionalParts)
	only := strings.Join(defaultParts, ",")
	err := cli.Parse("defaults", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&only, "only", only, "comma-separated `parts` to measure; disk is only the last step of "+
			"ycsb, and slowest finds the slowest of 3,000 lone calls")
		f.IntVar(&d.rounds, "rounds", 12, "number of windows per system and load, and of failovers per fault")
		f.DurationVar(&d.window, "window", 400*time.Millisecond,
			"duration of one window, except in bursts and YCSB; those of lone calls are five times as long")
		f.IntVar(&d.records, "records", 100_000, "number of YCSB records; the number of operations is proportional")
	}, func() error {
		d.parts = strings.Split(only, ",")
		unknown := slices.ContainsFunc(d.parts, func(part string) bool { return !slices.Contains(known, part) })
		return errors.Join(cli.ErrorIf(unknown, "-only must list some of %s", strings.Join(known, ", ")),
			cli.ErrorIf(d.rounds < 1 || d.window <= 0 || d.records < d.rounds,
				"-rounds and -window must be positive, and -records at least -rounds"))
	})
	if err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(time.Hour)
	defer cancel()
	cond := meter.Observe(ctx)
	err = d.run(ctx)
	cond.End(ctx)
	_, printErr := fmt.Fprintf(out, "# %v\n", cond)
	return errors.Join(err, printErr)
}

func (d *defaultsRun) run(ctx context.Context) (err error) {
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	d.etcd = etcd.Addr
	step := func(part string, take func() error) {
		if !slices.Contains(d.parts, part) || ctx.Err() != nil {
			return
		}
		if stepErr := take(); stepErr != nil {
			fmt.Fprintf(d.progress, "%s failed: %v\n", part, stepErr)
			err = errors.Join(err, fmt.Errorf("%w\nrepeat this part with -only %s", stepErr, part))
		}
	}
	step("slowdisk", func() error { return runProgram(ctx, d.out, d.progress, "go", "run", "./slowdisk") })
	step("failover", func() error { return d.measurePauses(ctx, "kill_pause_ms", killed) })
	step("failover", func() error { return d.measurePauses(ctx, "hang_pause_ms", stopped) })
	step("lone", func() error { return d.measureLoneCPU(ctx) })
	for _, l := range cpuLoads {
		step(l.part, func() error { return d.measureCPU(ctx, l, append([]ratio{toRaft}, l.ratios...)) })
	}
	step("tables", func() error { return d.measureCPU(ctx, manyCallers, tableRatios) })
	step("journals", func() error { return d.measureCPU(ctx, atRate(800), journalRatios) })
	for _, l := range tokenLoads {
		step("tokens", func() error { return d.measureCPU(ctx, l, tokenRatios) })
	}
	step("latency", func() error { return d.measureLatency(ctx) })
	step("ycsb", func() error { return d.measureYCSB(ctx, ycsbWorkloads, ycsbToRaft) })
	step("disk", func() error { return d.measureYCSB(ctx, nil, ycsbToRaft) })
	step("slowest", func() error { return d.measureSlowestCall(ctx) })
	return errors.Join(err, context.Cause(ctx))
}

// start starts the systems that the ratios need. The caller must stop the lineup even after an
// error.
func (d *defaultsRun) start(ctx context.Context, ratios []ratio, cfg fleet.Config) (*measure.Lineup, error) {
	var names []string
	for _, r := range ratios {
		for _, name := range []string{r.system, r.baseline} {
			if !slices.Contains(names, name) {
				names = append(names, name)
			}
		}
	}
	return measure.StartLineup(ctx, names, cfg, d.etcd, d.progress)
}

// measureCounter returns the windows of each system that the ratios need.
func (d *defaultsRun) measureCounter(
	ctx context.Context, ratios []ratio, cfg fleet.Config, l fleet.Load,
) (measure.Windows, error) {
	lineup, err := d.start(ctx, ratios, cfg)
	defer lineup.Stop()
	if err != nil {
		return nil, err
	}
	if l.For == 0 {
		l.For = d.window
		l.WarmUp = d.window * 2 / 3 // a primary needs time to notice the load
	}
	windows, err := lineup.Measure(ctx, d.rounds, l)
	for _, note := range lineup.Notes {
		fmt.Fprintf(d.out, "# %s\n", note)
	}
	return windows, err
}

func (d *defaultsRun) measureCPU(ctx context.Context, l cpuLoad, ratios []ratio) error {
	fmt.Fprintln(d.progress, l.title)
	cfg := fleet.DefaultConfig()
	cfg.Sessions = l.sessions
	windows, err := d.measureCounter(ctx, ratios, cfg, l.load)
	if err != nil {
		return err
	}
	d.printCPU(l, windows, ratios...)
	return nil
}

// printCPU prints the ratios, and the absolute figures of their systems and of the first baseline.
func (d *defaultsRun) printCPU(l cpuLoad, windows measure.Windows, ratios ...ratio) {
	cpu := measure.FindMetric("cpu")
	for _, r := range ratios {
		printMedian(d.out, r.prefix+l.name("cpu_x_raft"), windows.Ratios(cpu, r.system, r.baseline))
		printMedian(d.out, r.prefix+l.name("cpu_us"), windows.Values(cpu, r.system))
	}

	first := ratios[0]
	printMedian(d.out, "raft_"+first.prefix+l.name("cpu_us"), windows.Values(cpu, first.baseline))
}

// measurePauses prints the slowest call of a failover under the given name: for Understudy, for
// Raft, and for Raft with a short election timeout. The state is a Go map, because a table's
// replica counts only the calls that it has executed itself, and cannot be checked after a rejoin.
func (d *defaultsRun) measurePauses(ctx context.Context, name string, fault fleet.Fault) error {
	for _, s := range []struct {
		prefix, system string
		tight          bool
	}{
		{"", toRaft.system, false},
		{"raft_", toRaft.baseline, false},
		{"tight_raft_", toRaft.baseline, true},
	} {
		c := &failoverCase{Fault: fault, system: s.system, tight: s.tight, runs: d.rounds}
		if err := c.runOn(ctx, d.etcd, d.progress); err != nil {
			return err
		}

		pauses, err := c.pauses()
		if err != nil {
			return err
		}
		printMedian(d.out, s.prefix+name, pauses)
	}
	return nil
}

// loneRate is so low that calls rarely share a message or a sync.
const loneRate = 30

// measureLoneCPU compares the systems with disks. Its windows are long enough to include the work
// that a replica does once a second.
func (d *defaultsRun) measureLoneCPU(ctx context.Context) error {
	l := atRate(loneRate)
	l.load.WarmUp = d.window / 2
	l.load.For = 5 * d.window
	fmt.Fprintln(d.progress, l.title+", with disks")

	windows, err := d.measureCounter(ctx, []ratio{fsyncToRaft}, fleet.DefaultConfig(), l.load)
	if err != nil {
		return err
	}
	d.printCPU(l, windows, fsyncToRaft)
	return nil
}

// measureSlowestCall shows whether any lone call waits for a timer, which a median would hide.
func (d *defaultsRun) measureSlowestCall(ctx context.Context) error {
	const calls = 3000
	lineup, err := measure.StartLineup(ctx, []string{fsyncToRaft.system}, fleet.DefaultConfig(), d.etcd, d.progress)
	defer lineup.Stop()
	if err != nil {
		return err
	}

	load := fleet.Load{Rate: loneRate, WarmUp: time.Second, For: calls * time.Second / loneRate}
	w, err := lineup.Fleets[0].Measure(ctx, load)
	if err != nil {
		return err
	}
	fmt.Fprintf(d.out, "lone_p50_ms=%.2f\nlone_p99_ms=%.2f\nlone_slowest_ms=%.2f\n",
		w.P50.Seconds()*1e3, w.P99.Seconds()*1e3, w.Max.Seconds()*1e3)
	return nil
}

// latencyRate is well below the threshold of the busy mode. One caller in a closed loop would be
// near it, and would measure either mode.
const latencyRate = 100

func (d *defaultsRun) measureLatency(ctx context.Context) error {
	cfg := fleet.DefaultConfig()
	cfg.Delay = time.Millisecond
	windows, err := d.measureCounter(ctx, latencyRatios, cfg,
		fleet.Load{Rate: latencyRate, WarmUp: d.window / 8, For: d.window})
	if err != nil {
		return err
	}
	for _, r := range latencyRatios {
		printMedian(d.out, r.prefix+"latency_x_plain", windows.Ratios(measure.FindMetric("p50"), r.system, r.baseline))
	}
	return nil
}

// measureYCSB gives every system the same operations, and compares their total times. A median of
// the windows would hide the checkpoints. It also gives the disk figures.
func (d *defaultsRun) measureYCSB(ctx context.Context, workloads []ycsbWorkload, r ratio) error {
	lineup, err := d.start(ctx, []ratio{r}, fleet.DefaultConfig())
	defer lineup.Stop()
	if err != nil {
		return err
	}
	var disks []diskMeter
	for _, f := range lineup.Fleets {
		if _, err := f.YCSB(ctx,
			control.Command{Do: control.DoFill, YCSB: control.YCSBLoad{Records: d.records}}); err != nil {
			return err
		}
		u, err := f.AwaitIdle(ctx)
		if err != nil {
			return err
		}
		disks = append(disks, diskMeter{f, u.DiskBytes, f.Expect.Adds})
	}
	for _, w := range workloads {
		times, err := d.ycsbRounds(ctx, lineup, w)
		if err != nil {
			return err
		}
		ours := times[r.system]
		theirs := times[r.baseline]
		low, high := stats.RatioInterval(theirs, ours)
		printEstimate(d.out, r.prefix+"ycsb_"+w.name+"_fsync_x_raft", stats.Sum(theirs)/stats.Sum(ours), low, high)
	}
	err = errors.Join(d.writeAmplification(ctx, "", disks[0]), d.writeAmplification(ctx, "raft_", disks[1]))
	for _, f := range lineup.Fleets {
		if f.Rejoined {
			fmt.Fprintf(d.out, "# The figures of %s include an eviction or a failover.\n", f.System.Name)
		}
	}
	return err
}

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

// A diskMeter holds a fleet's counters from the start of a measurement.
type diskMeter struct {
	fleet         *fleet.Fleet
	bytes, writes uint64
}

// writeAmplification prints the bytes written to disk per byte of update and server. It first adds
// updates until they total four times the state, so that they span whole checkpoint cycles.
func (d *defaultsRun) writeAmplification(ctx context.Context, prefix string, since diskMeter) error {
	f := since.fleet
	missing := max(1, 4*d.records-int(f.Expect.Adds-since.writes))
	_, err := f.YCSB(ctx, control.Command{Do: control.DoLoad,
		YCSB: control.YCSBLoad{Records: d.records, Limit: missing}, For: time.Hour})
	if err != nil {
		return err
	}
	u, err := f.AwaitIdle(ctx)
	if err == nil && u.DiskBytes > since.bytes {
		updated := float64(f.Expect.Adds-since.writes) * system.RecordSize * float64(len(f.Servers))
		fmt.Fprintf(d.out, "%sdisk_bytes_per_update_byte=%.2f\n", prefix, float64(u.DiskBytes-since.bytes)/updated)
	}
	return err
}

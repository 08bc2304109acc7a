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

// A ratio is a line of the output: a figure of one system, divided by that of another.
type ratio struct{ name, system, baseline string }

// A counterLoad is a load on the counter service, with the ratios of one metric under that load.
type counterLoad struct {
	part              string // for the -only flag
	callers, sessions int
	delay             time.Duration
	metric            string
	ratios            []ratio
}

var counterLoads = []counterLoad{
	{"cpu", 64, 1, 0, "cpu", []ratio{
		{"cpu_x_raft_64", "default", "hashicorp"},
		{"stock_cpu_x_raft_64", "default-stock", "hashicorp"},
		{"tls_cpu_x_raft_64", "default-tls", "hashicorp-tls"},
	}},
	{"cpu", 64, 64, 0, "cpu", []ratio{
		{"cpu_x_raft_64_connections", "default", "hashicorp"},
		{"tls_cpu_x_raft_64_connections", "default-tls", "hashicorp-tls"},
	}},
	{"cpu", 1, 1, 0, "cpu", []ratio{
		{"cpu_x_raft_1", "default", "hashicorp"},
		{"tls_cpu_x_raft_1", "default-tls", "hashicorp-tls"},
	}},
	{"latency", 1, 1, time.Millisecond, "p50", []ratio{
		{"reflected_latency_x_plain", "reflected", "plain"},
		{"stable_latency_x_plain", "default", "plain"},
		{"raft_latency_x_plain", "hashicorp", "plain"},
	}},
}

// ycsbRatios are measured for each workload. Their names are format strings for its name.
var ycsbRatios = []ratio{
	{"ycsb_%s_fsync_x_raft", "kv-journal", "kv-hashicorp-fsync"},
	{"tls_ycsb_%s_fsync_x_raft", "kv-journal-tls", "kv-hashicorp-fsync-tls"},
}

// defaultsRun is a run of the defaults benchmark.
type defaultsRun struct {
	parts           []string
	rounds, records int
	window          time.Duration
	etcd            string
	out, progress   io.Writer
}

// Defaults prints the name=value lines that README.md
// describes, and a last line with the conditions of the run.
func Defaults(args []string, out, errOut io.Writer) error {
	d := &defaultsRun{out: out, progress: errOut}
	only := "slowdisk,cpu,latency,ycsb"
	err := cli.Parse("defaults", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&only, "only", only, "comma-separated `parts` to measure; disk is the last step of ycsb")
		f.IntVar(&d.rounds, "rounds", 8, "number of measurement windows per system and load")
		f.DurationVar(&d.window, "window", 500*time.Millisecond, "duration of one window, except in YCSB")
		f.IntVar(&d.records, "records", 100_000, "number of YCSB records; each workload has 4 operations per record")
	}, func() error {
		d.parts = strings.Split(only, ",")
		unknown := slices.ContainsFunc(d.parts, func(part string) bool {
			return !slices.Contains([]string{"slowdisk", "cpu", "latency", "ycsb", "disk"}, part)
		})
		return errors.Join(cli.ErrorIf(unknown, "-only must list slowdisk, cpu, latency, ycsb or disk"),
			cli.ErrorIf(d.rounds < 1 || d.window <= 0 || d.records < d.rounds,
				"-rounds and -window must be positive, and -records at least -rounds"))
	})
	if err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(time.Hour)
	defer cancel()
	if slices.Contains(d.parts, "slowdisk") {
		if err := runProgram(ctx, out, errOut, "go", "run", "./slowdisk"); err != nil {
			return err
		}
	}
	cond := meter.Observe(ctx)
	if err := d.run(ctx); err != nil {
		return err
	}
	cond.End(ctx)
	_, err = fmt.Fprintf(out, "# %v\n", cond)
	return err
}

func (d *defaultsRun) run(ctx context.Context) (err error) {
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	d.etcd = etcd.Addr
	for _, l := range counterLoads {
		if slices.Contains(d.parts, l.part) {
			if err := d.measureCounter(ctx, l); err != nil {
				return err
			}
		}
	}
	switch {
	case slices.Contains(d.parts, "ycsb"):
		return d.measureYCSB(ctx, ycsbRatios, ycsbWorkloads)
	case slices.Contains(d.parts, "disk"):
		return d.measureYCSB(ctx, ycsbRatios[:1], nil)
	}
	return nil
}

// start starts the systems that the ratios need. The caller must call fleet.StopAll even after an
// error.
func (d *defaultsRun) start(ctx context.Context, ratios []ratio, cfg fleet.Config) ([]*fleet.Fleet, error) {
	var names []string
	for _, r := range ratios {
		for _, name := range []string{r.system, r.baseline} {
			if !slices.Contains(names, name) {
				names = append(names, name)
			}
		}
	}
	cfg.Replicas = 3
	cfg.Request = 100
	cfg.Deadline = 10 * time.Second
	return fleet.StartAll(ctx, names, cfg, d.etcd)
}

// interleave measures each fleet once per round, and returns the results by system. Every second
// round has the reverse order, which cancels a drift of the machine's speed.
func (d *defaultsRun) interleave(
	fleets []*fleet.Fleet, unit string, take func(*fleet.Fleet) (float64, error),
) (map[string][]float64, error) {
	results := map[string][]float64{}
	order := slices.Clone(fleets)
	for round := range d.rounds {
		for _, f := range order {
			v, err := take(f)
			for retries := 0; errors.Is(err, fleet.ErrDisturbed) && retries < measure.MaxRetries; retries++ {
				v, err = take(f)
			}
			if err != nil {
				return nil, fmt.Errorf("%s: %w", f.System.Name, err)
			}
			results[f.System.Name] = append(results[f.System.Name], v)
			fmt.Fprintf(d.progress, "round %d: %s: %s %s\n", round+1, f.System.Name, report.Number(v), unit)
		}
		slices.Reverse(order)
	}
	return results, nil
}

func (d *defaultsRun) measureCounter(ctx context.Context, l counterLoad) error {
	fleets, err := d.start(ctx, l.ratios, fleet.Config{Sessions: l.sessions, Delay: l.delay})
	defer fleet.StopAll(fleets)
	if err != nil {
		return err
	}
	m := measure.FindMetric(l.metric)
	unit := fmt.Sprintf("(%s; %s, %d connections)", m.Text, report.Callers(l.callers), l.sessions)
	results, err := d.interleave(fleets, unit, func(f *fleet.Fleet) (float64, error) {
		w, err := f.Window(ctx, l.callers, d.window, d.window) // a primary needs time to notice the load
		return m.Value(w), err
	})
	for _, f := range fleets {
		err = errors.Join(err, f.Check(ctx))
	}
	if err != nil {
		return err
	}
	for _, r := range l.ratios {
		var perRound []float64
		for i, v := range results[r.system] {
			perRound = append(perRound, v/results[r.baseline][i])
		}
		fmt.Fprintf(d.out, "%s=%.2f\n", r.name, stats.Median(perRound))
	}
	return nil
}

// measureYCSB gives every system the same operations, and compares their total times. A median of
// the windows would hide the checkpoints.
func (d *defaultsRun) measureYCSB(ctx context.Context, ratios []ratio, workloads []ycsbWorkload) error {
	fleets, err := d.start(ctx, ratios, fleet.Config{})
	defer fleet.StopAll(fleets)
	if err != nil {
		return err
	}
	var disks []diskMeter
	for i, f := range fleets {
		if _, err := f.YCSB(ctx,
			control.Command{Do: control.DoFill, YCSB: control.YCSBLoad{Records: d.records}}); err != nil {
			return err
		}
		u, err := f.AwaitIdle(ctx)
		if err != nil {
			return err
		}
		if i < 2 { // those without TLS
			disks = append(disks, diskMeter{f, u.DiskBytes, f.Expect.Adds})
		}
	}
	for _, w := range workloads {
		load := control.YCSBLoad{Records: d.records, Reads: w.reads, Limit: 4 * d.records / d.rounds}
		results, err := d.interleave(fleets, "µs per operation of workload "+w.name,
			func(f *fleet.Fleet) (float64, error) {
				return d.ycsbWindow(ctx, f, load)
			})
		if err != nil {
			return err
		}
		for _, r := range ratios {
			fmt.Fprintf(d.out, r.name+"=%.2f\n", w.name, stats.Sum(results[r.baseline])/stats.Sum(results[r.system]))
		}
	}
	err = errors.Join(d.writeAmplification(ctx, "", disks[0]), d.writeAmplification(ctx, "raft_", disks[1]))
	for _, f := range fleets {
		if f.Rejoined {
			fmt.Fprintf(d.out, "# The figures of %s include an eviction or a failover.\n", f.System.Name)
		}
	}
	return err
}

// ycsbWindow returns the time per operation in a closed loop, in microseconds. It warms up with
// reads, which cannot cause a checkpoint.
func (d *defaultsRun) ycsbWindow(ctx context.Context, f *fleet.Fleet, load control.YCSBLoad) (float64, error) {
	_, err := f.YCSB(ctx, control.Command{Do: control.DoLoad, YCSB: control.YCSBLoad{Records: d.records, Reads: 1},
		For: d.window / 2})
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

package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/understudy-rpc/understudy/journal"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// defaultsSystems are the systems that only the defaults subcommand uses.
var defaultsSystems = []system{
	understudyIn(mode{unset: true}, "default"),
	withTLS(understudyIn(mode{unset: true}, "default")),
	withTLS(raftSystem("hashicorp", startHashicorp)),
	stockAtPrimary(understudyIn(mode{unset: true, stock: true}, "default-stock")),
	kvSystem(understudyIn(mode{unset: true, disk: journal.Sync}, "kv-journal")),
	withTLS(kvSystem(understudyIn(mode{unset: true, disk: journal.Sync}, "kv-journal"))),
	withTLS(kvSystem(raftSystem("kv-hashicorp-fsync", startHashicorpOnDisk))),
}

func stockAtPrimary(s system) system {
	s.stock = true
	s.dial = dialPlain
	return s
}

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

// defaultsRun is a run of the defaults subcommand.
type defaultsRun struct {
	only            string
	rounds, records int
	window          time.Duration
	etcd            string
	out, progress   io.Writer
}

// defaultsMain runs the defaults subcommand, which prints the name=value lines that README.md
// describes, and a last line with the conditions of the run.
func defaultsMain(args []string, out, errOut io.Writer) error {
	d := &defaultsRun{out: out, progress: errOut}
	err := parse("defaults", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&d.only, "only", "", "measure only this `part`: cpu, latency, ycsb or disk")
		f.IntVar(&d.rounds, "rounds", 8, "number of measurement windows per system and load")
		f.DurationVar(&d.window, "window", 500*time.Millisecond, "duration of one window, except in YCSB")
		f.IntVar(&d.records, "records", 100_000, "number of YCSB records; each workload has 4 operations per record")
	}, func() error {
		parts := []string{"", "cpu", "latency", "ycsb", "disk"}
		return errors.Join(errorIf(!slices.Contains(parts, d.only), "unknown part %q", d.only),
			errorIf(d.rounds < 1 || d.window <= 0 || d.records < d.rounds,
				"-rounds and -window must be positive, and -records at least -rounds"))
	})
	if err != nil {
		return err
	}
	ctx, cancel := interruptible(time.Hour)
	defer cancel()
	cond := observe(ctx)
	if err := d.run(ctx); err != nil {
		return err
	}
	cond.end(ctx)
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
		if d.only == "" || d.only == l.part {
			if err := d.measureCounter(ctx, l); err != nil {
				return err
			}
		}
	}
	switch d.only {
	case "", "ycsb":
		return d.measureYCSB(ctx, ycsbRatios, ycsbWorkloads)
	case "disk":
		return d.measureYCSB(ctx, ycsbRatios[:1], nil)
	}
	return nil
}

// start starts the systems that the ratios need. The caller must call stopFleets even after an
// error.
func (d *defaultsRun) start(ctx context.Context, ratios []ratio, cfg config) ([]*fleet, error) {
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
	return startFleets(ctx, names, cfg, d.etcd)
}

// interleave measures each fleet once per round, and returns the results by system. Every second
// round has the reverse order, which cancels a drift of the machine's speed.
func (d *defaultsRun) interleave(
	fleets []*fleet, unit string, measure func(*fleet) (float64, error),
) (map[string][]float64, error) {
	results := map[string][]float64{}
	order := slices.Clone(fleets)
	for round := range d.rounds {
		for _, f := range order {
			v, err := measure(f)
			for retries := 0; errors.Is(err, errDisturbed) && retries < maxRetries; retries++ {
				v, err = measure(f)
			}
			if err != nil {
				return nil, fmt.Errorf("%s: %w", f.system.name, err)
			}
			results[f.system.name] = append(results[f.system.name], v)
			fmt.Fprintf(d.progress, "round %d: %s: %s %s\n", round+1, f.system.name, formatNumber(v), unit)
		}
		slices.Reverse(order)
	}
	return results, nil
}

func (d *defaultsRun) measureCounter(ctx context.Context, l counterLoad) error {
	fleets, err := d.start(ctx, l.ratios, config{Sessions: l.sessions, Delay: l.delay})
	defer stopFleets(fleets)
	if err != nil {
		return err
	}
	m := findMetric(l.metric)
	unit := fmt.Sprintf("(%s; %s, %d connections)", m.text, formatCallers(l.callers), l.sessions)
	results, err := d.interleave(fleets, unit, func(f *fleet) (float64, error) {
		w, err := f.window(ctx, l.callers, d.window, d.window) // a primary needs time to notice the load
		return m.value(w), err
	})
	for _, f := range fleets {
		err = errors.Join(err, f.check(ctx))
	}
	if err != nil {
		return err
	}
	for _, r := range l.ratios {
		var perRound []float64
		for i, v := range results[r.system] {
			perRound = append(perRound, v/results[r.baseline][i])
		}
		fmt.Fprintf(d.out, "%s=%.2f\n", r.name, median(perRound))
	}
	return nil
}

// measureYCSB gives every system the same operations, and compares their total times. A median of
// the windows would hide the checkpoints.
func (d *defaultsRun) measureYCSB(ctx context.Context, ratios []ratio, workloads []ycsbWorkload) error {
	fleets, err := d.start(ctx, ratios, config{})
	defer stopFleets(fleets)
	if err != nil {
		return err
	}
	var disks []diskMeter
	for i, f := range fleets {
		if _, err := f.ycsb(ctx, command{Do: doFill, YCSB: ycsbLoad{Records: d.records}}); err != nil {
			return err
		}
		u, err := f.awaitIdle(ctx)
		if err != nil {
			return err
		}
		if i < 2 { // those without TLS
			disks = append(disks, diskMeter{f, u.DiskBytes, f.expect.Adds})
		}
	}
	for _, w := range workloads {
		load := ycsbLoad{Records: d.records, Reads: w.reads, Limit: 4 * d.records / d.rounds}
		results, err := d.interleave(fleets, "µs per operation of workload "+w.name, func(f *fleet) (float64, error) {
			return d.ycsbWindow(ctx, f, load)
		})
		if err != nil {
			return err
		}
		for _, r := range ratios {
			fmt.Fprintf(d.out, r.name+"=%.2f\n", w.name, sum(results[r.baseline])/sum(results[r.system]))
		}
	}
	err = errors.Join(d.writeAmplification(ctx, "", disks[0]), d.writeAmplification(ctx, "raft_", disks[1]))
	for _, f := range fleets {
		if f.rejoined {
			fmt.Fprintf(d.out, "# The figures of %s include an eviction or a failover.\n", f.system.name)
		}
	}
	return err
}

// ycsbWindow returns the time per operation in a closed loop, in microseconds. It warms up with
// reads, which cannot cause a checkpoint.
func (d *defaultsRun) ycsbWindow(ctx context.Context, f *fleet, load ycsbLoad) (float64, error) {
	_, err := f.ycsb(ctx, command{Do: doLoad, YCSB: ycsbLoad{Records: d.records, Reads: 1}, For: d.window / 2})
	if err != nil {
		return 0, err
	}
	r, err := f.ycsb(ctx, command{Do: doLoad, YCSB: load, For: time.Hour})
	if err == nil {
		_, err = f.awaitIdle(ctx)
	}
	return microseconds(r.Elapsed) / float64(r.Calls), err
}

// A diskMeter holds a fleet's counters from the start of a measurement.
type diskMeter struct {
	fleet         *fleet
	bytes, writes uint64
}

// writeAmplification prints the bytes written to disk per byte of update and server. It first adds
// updates until they total four times the state, so that they span whole checkpoint cycles.
func (d *defaultsRun) writeAmplification(ctx context.Context, prefix string, since diskMeter) error {
	f := since.fleet
	missing := max(1, 4*d.records-int(f.expect.Adds-since.writes))
	_, err := f.ycsb(ctx, command{Do: doLoad, YCSB: ycsbLoad{Records: d.records, Limit: missing}, For: time.Hour})
	if err != nil {
		return err
	}
	u, err := f.awaitIdle(ctx)
	if err == nil && u.DiskBytes > since.bytes {
		updated := float64(f.expect.Adds-since.writes) * recordSize * float64(len(f.servers))
		fmt.Fprintf(d.out, "%sdisk_bytes_per_update_byte=%.2f\n", prefix, float64(u.DiskBytes-since.bytes)/updated)
	}
	return err
}

// awaitIdle waits until the servers use less than a fifth of a core, so that their background work
// does not slow down another system. It returns their total usage.
func (f *fleet) awaitIdle(ctx context.Context) (total usage, err error) {
	const interval = 50 * time.Millisecond
	for deadline := time.Now().Add(settleTimeout); err == nil; err = pause(ctx, interval) {
		r, err := f.usage(ctx)
		before := total
		total = usage{}
		for _, u := range r.servers {
			total = total.plus(u)
		}
		if err != nil || total.cpu()-before.cpu() < interval/5 || time.Now().After(deadline) {
			return total, err
		}
	}
	return total, err
}

func sum(values []float64) (total float64) {
	for _, v := range values {
		total += v
	}
	return total
}

package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"text/tabwriter"
	"time"

	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// streamsConfig holds the flags of the streams subcommand.
type streamsConfig struct {
	system       string
	rounds, runs int
	window       time.Duration
}

const (
	manyStreams   = 1000 // streams of one client in the memory and failover measurements
	singleStreams = 16   // clients with one stream each
	idleFor       = time.Second
)

// streamsMain runs the streams subcommand, which compares streaming calls with plain gRPC's. A
// missed target is printed but is not an error.
func streamsMain(args []string, out, errOut io.Writer) error {
	cfg := streamsConfig{}
	err := parse("streams", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&cfg.system, "system", "reflected", "`name` of the system to measure")
		f.IntVar(&cfg.rounds, "rounds", 7, "number of windows per measurement")
		f.IntVar(&cfg.runs, "runs", 5, "number of runs for the memory and failover measurements")
		f.DurationVar(&cfg.window, "window", 250*time.Millisecond, "duration of one measurement window")
	}, func() error {
		_, ok := findSystem(cfg.system)
		return errors.Join(errorIf(!ok, "unknown -system %s", cfg.system),
			errorIf(cfg.rounds < 1 || cfg.runs < 1 || cfg.window <= 0,
				"-rounds, -runs and -window must be positive"))
	})
	if err != nil {
		return err
	}
	ctx, cancel := interruptible(20 * time.Minute)
	defer cancel()
	cond := observe(ctx)
	var all []resultRow
	for _, part := range []func(context.Context, io.Writer) ([]resultRow, error){
		cfg.measureMessages, cfg.measureOpenStreams, cfg.measureFailover,
	} {
		found, err := part(ctx, errOut)
		if err != nil {
			return err
		}
		all = append(all, found...)
	}
	cond.end(ctx)
	fmt.Fprintf(out, "\n%v\n3 replicas of system %s. Each stream repeatedly sends %d bytes and waits for the "+
		"echo. × is the ratio to plain gRPC streams in the adjacent windows: median (min-max).\n\n", cond,
		cfg.system, cfg.load().Request)
	return writeRows(out, cfg.system, all)
}

// resultRow is one row of a result table.
type resultRow struct {
	label  string
	plain  float64 // plain gRPC's value; 0 if not applicable
	format string  // format for one value
	values []float64
	goal   float64 // target upper bound for the median; 0: none
}

func writeRows(out io.Writer, system string, all []resultRow) error {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintf(w, "\tplain\t%s\tgoal\n", system)
	for _, f := range all {
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", f.label, formatNumber(f.plain), f.figures(), f.verdict())
	}
	return w.Flush()
}

// figures formats the median, minimum and maximum.
func (r resultRow) figures() string {
	mid, lo, hi := spread(r.values)
	return fmt.Sprintf(r.format+" ("+r.format+" - "+r.format+")", mid, lo, hi)
}

// verdict formats the target and whether the median meets it.
func (r resultRow) verdict() string {
	switch {
	case r.goal == 0:
		return ""
	case median(r.values) <= r.goal:
		return fmt.Sprintf("≤ "+r.format+": met", r.goal)
	}
	return fmt.Sprintf("≤ "+r.format+": MISSED", r.goal)
}

// load returns a configuration with one stream per caller.
func (cfg streamsConfig) load() config {
	return config{Systems: []string{cfg.system, "unary"}, Callers: []int{1, 16, 64}, Rounds: cfg.rounds,
		Window: cfg.window, WarmUp: cfg.window / 5, Replicas: 3, Request: 100, Streams: true}
}

// measureMessages measures CPU, latency and throughput per message.
func (cfg streamsConfig) measureMessages(ctx context.Context, progress io.Writer) ([]resultRow, error) {
	load := cfg.load()
	one, err := measure(ctx, load, progress)
	if err != nil {
		return nil, err
	}
	load.Systems = load.Systems[:1]
	load.Callers = []int{singleStreams}
	load.Sessions = singleStreams
	many, err := measure(ctx, load, progress)
	if err != nil {
		return nil, err
	}
	cpu := findMetric("cpu")
	p50 := findMetric("p50")
	row := func(label string, r *report, m metric, callers int, goal float64) resultRow {
		rounds := r.roundsFor(cfg.system, callers)
		return resultRow{label, figureOf(m, rounds).Plain, "×%.2f", m.ratios(rounds), goal}
	}
	unary := one.roundsFor("unary", 64)
	return []resultRow{
		row("CPU, µs/message: 1 stream", one, cpu, 1, 2.2),
		row("  16 streams of one client", one, cpu, 16, 4.5),
		row("  64 streams of one client", one, cpu, 64, 3.5),
		{"  64 streams, relative to 64 unary callers", figureOf(cpu, unary).Value, "×%.2f",
			relativeRatios(cpu, one.roundsFor(cfg.system, 64), unary), 1},
		row("  16 clients of one stream each", many, cpu, singleStreams, 2.8),
		row("p50, µs: 1 stream", one, p50, 1, 1.3),
		row("messages/s: 1 stream", one, callRate, 1, 0),
		row("  16 streams of one client", one, callRate, 16, 0),
		row("  64 streams of one client", one, callRate, 64, 0),
		row("  16 clients of one stream each", many, callRate, singleStreams, 0),
	}, nil
}

// measureOpenStreams measures the memory of an idle stream and a slow reader's effect on others.
func (cfg streamsConfig) measureOpenStreams(ctx context.Context, progress io.Writer) (found []resultRow, err error) {
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	fleets, err := startFleets(ctx, []string{"plain", cfg.system}, cfg.load(), etcd.Addr)
	defer stopFleets(fleets)
	if err != nil {
		return nil, err
	}
	var slowdowns, sizes [2][]float64
	for i, f := range fleets {
		if slowdowns[i], err = f.measureSlowReader(ctx, cfg); err != nil {
			return nil, err
		}
		if sizes[i], err = f.idleStreams(ctx, cfg.runs); err != nil {
			return nil, err
		}
		fmt.Fprintf(progress, "%s: p99 with a slow reader ×%.2f; KiB per idle stream %.1f\n", f.system.name,
			slowdowns[i], sizes[i])
	}
	plain := median(sizes[0])
	for i := range sizes[1] {
		sizes[1][i] -= plain
	}
	return []resultRow{
		{"p99 with a slow reader, × baseline", median(slowdowns[0]), "×%.2f", slowdowns[1], 1.2},
		{"extra KiB per idle stream on the primary", plain, "%.1f", sizes[1], 12},
	}, nil
}

// measureSlowReader returns the ratios of one stream's p99 with and without a slowly read stream on
// the same connection.
func (f *fleet) measureSlowReader(ctx context.Context, cfg streamsConfig) ([]float64, error) {
	var rounds []round
	for disturbances := 0; len(rounds) < cfg.rounds; {
		var windows [3]window
		var disturbed error
		for i := range windows {
			if _, err := f.client.request(ctx, command{Do: doSlowReaders, Callers: i % 2}, requestTimeout); err != nil {
				return nil, err
			}
			var err error
			windows[i], err = f.window(ctx, 1, cfg.window/5, 2*cfg.window)
			if err != nil && !errors.Is(err, errDisturbed) {
				return nil, err
			}
			disturbed = errors.Join(disturbed, err)
		}
		if disturbed == nil {
			rounds = append(rounds, round{Before: windows[0], Window: windows[1], After: windows[2]})
			continue
		}
		disturbances++
		if disturbances > maxRetries {
			return nil, disturbed
		}
	}
	return findMetric("p99").ratios(rounds), nil
}

// idleStreams measures the primary's memory per idle stream, in KiB.
func (f *fleet) idleStreams(ctx context.Context, runs int) (sizes []float64, err error) {
	for range runs {
		var held [2]uint64
		for i, streams := range []int{1, manyStreams} {
			_, v, err := f.burst(ctx, streams, 300*time.Millisecond)
			if err != nil {
				return nil, err
			}
			if err := pause(ctx, idleFor); err != nil { // let the primary release retained messages
				return nil, err
			}
			e, err := f.servers[v.leader()].request(ctx, command{Do: doMemory}, requestTimeout)
			if err != nil {
				return nil, err
			}
			held[i] = e.Memory
		}
		sizes = append(sizes, (float64(held[1])-float64(held[0]))/(manyStreams-1)/1024)
	}
	return sizes, nil
}

// measureFailover measures how long one client's streams take to resume after the primary is
// killed.
func (cfg streamsConfig) measureFailover(ctx context.Context, progress io.Writer) (found []resultRow, err error) {
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	var took []float64
	s, _ := findSystem(cfg.system)
	for range cfg.runs {
		f, err := startFleet(ctx, s, cfg.load(), etcd.Addr)
		var d time.Duration
		if err == nil {
			d, err = f.kill(ctx, manyStreams)
		}
		f.stop()
		if err != nil {
			return nil, err
		}
		took = append(took, float64(d)/float64(time.Millisecond))
		fmt.Fprintf(progress, "kill -9: %d streams resumed within %v\n", manyStreams, d)
	}
	return []resultRow{{fmt.Sprintf("ms to resume %d streams after kill -9", manyStreams), 0, "%.0f", took, 300}}, nil
}

// kill opens streams, kills the primary, and returns the time until every stream has completed
// another exchange. The fleet cannot be reused.
func (f *fleet) kill(ctx context.Context, streams int) (time.Duration, error) {
	_, v, err := f.burst(ctx, streams, 300*time.Millisecond)
	if err != nil {
		return 0, err
	}
	started := time.Now()
	f.servers[v.leader()].Kill()
	_, err = f.client.request(ctx, command{Do: doLoad, Callers: streams}, loadTimeout)
	return time.Since(started), err
}

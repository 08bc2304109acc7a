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

// streamsConfig is what the subcommand streams can be told.
type streamsConfig struct {
	system       string
	rounds, runs int
	window       time.Duration
}

const (
	manyStreams   = 1000 // of one client, when they are idle, or when the primary dies
	singleStreams = 16   // of a client each
	idleFor       = time.Second
)

// streamsMain is the subcommand streams: what streaming calls cost beside those of plain gRPC, and
// what they should. A goal that is missed is told, and no error.
func streamsMain(args []string, out, errOut io.Writer) error {
	cfg := streamsConfig{}
	err := parse("streams", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&cfg.system, "system", "reflected", "the `name` of what is measured: reflected or shared, say")
		f.IntVar(&cfg.rounds, "rounds", 7, "how many windows of each kind")
		f.IntVar(&cfg.runs, "runs", 5, "how often the primary is killed")
		f.DurationVar(&cfg.window, "window", 250*time.Millisecond, "how long a window is")
	}, func() error {
		_, ok := findSystem(cfg.system)
		return errors.Join(complain(!ok, "-system is unknown: %s", cfg.system),
			complain(cfg.rounds < 1 || cfg.runs < 1 || cfg.window <= 0,
				"-rounds, -runs and -window must be positive"))
	})
	if err != nil {
		return err
	}
	ctx, cancel := interruptible(20 * time.Minute)
	defer cancel()
	seen := observe(ctx)
	var all []finding
	for _, part := range []func(context.Context, io.Writer) ([]finding, error){cfg.costs, cfg.open, cfg.kills} {
		found, err := part(ctx, errOut)
		if err != nil {
			return err
		}
		all = append(all, found...)
	}
	seen.end(ctx)
	fmt.Fprintf(out, "\n%v\n3 replicas at Reflected. Each stream sends %d bytes and awaits as many, again and again. "+
		"× is the ratio to plain gRPC's streams in the adjacent windows: median (least-most).\n\n", seen,
		cfg.load().Request)
	return writeFindings(out, cfg.system, all)
}

// A finding is a row of what is printed.
type finding struct {
	what   string
	plain  float64 // gRPC's figure; 0: it has none
	format string  // of each value
	values []float64
	goal   float64 // the most that their median should be; 0: there is none
}

func writeFindings(out io.Writer, system string, all []finding) error {
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintf(w, "\tplain\t%s\tgoal\n", system)
	for _, f := range all {
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\n", f.what, number(f.plain), f.figures(), f.verdict())
	}
	return w.Flush()
}

// figures are the median, the least and the most.
func (f finding) figures() string {
	mid, least, most := spread(f.values)
	return fmt.Sprintf(f.format+" ("+f.format+" - "+f.format+")", mid, least, most)
}

// verdict is the goal, and whether it is met.
func (f finding) verdict() string {
	switch {
	case f.goal == 0:
		return ""
	case median(f.values) <= f.goal:
		return fmt.Sprintf("≤ "+f.format+": met", f.goal)
	}
	return fmt.Sprintf("≤ "+f.format+": MISSED", f.goal)
}

// load has a stream for each caller.
func (cfg streamsConfig) load() config {
	return config{Systems: []string{cfg.system, "unary"}, Callers: []int{1, 16, 64}, Rounds: cfg.rounds,
		Window: cfg.window, WarmUp: cfg.window / 5, Replicas: 3, Request: 100, Streams: true}
}

// costs are those of messages.
func (cfg streamsConfig) costs(ctx context.Context, progress io.Writer) ([]finding, error) {
	load := cfg.load()
	one, err := measure(ctx, load, progress)
	if err != nil {
		return nil, err
	}
	load.Systems, load.Callers, load.Sessions = load.Systems[:1], []int{singleStreams}, singleStreams
	many, err := measure(ctx, load, progress)
	if err != nil {
		return nil, err
	}
	cpu, p50 := findMetric("cpu"), findMetric("p50")
	row := func(what string, r *report, m metric, callers int, goal float64) finding {
		rounds := r.of(cfg.system, callers)
		return finding{what, figureOf(m, rounds).Plain, "×%.2f", m.ratios(rounds), goal}
	}
	unary := one.of("unary", 64)
	return []finding{
		row("CPU, µs/message: 1 stream", one, cpu, 1, 2.2),
		row("  16 streams of one client", one, cpu, 16, 4.5),
		row("  64 streams of one client", one, cpu, 64, 3.5),
		{"  the same beside 64 callers of a unary method", figureOf(cpu, unary).Value, "×%.2f",
			ratiosBeside(cpu, one.of(cfg.system, 64), unary), 1},
		row("  16 clients of one stream each", many, cpu, singleStreams, 2.8),
		row("p50, µs: 1 stream", one, p50, 1, 1.3),
		row("messages/s: 1 stream", one, callRate, 1, 0),
		row("  16 streams of one client", one, callRate, 16, 0),
		row("  64 streams of one client", one, callRate, 64, 0),
		row("  16 clients of one stream each", many, callRate, singleStreams, 0),
	}, nil
}

// open says what a stream costs that is open: memory, and others' time if its reader is slow.
func (cfg streamsConfig) open(ctx context.Context, progress io.Writer) (found []finding, err error) {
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
		if slowdowns[i], err = f.besideSlowReader(ctx, cfg); err != nil {
			return nil, err
		}
		if sizes[i], err = f.idleStreams(ctx, cfg.runs); err != nil {
			return nil, err
		}
		fmt.Fprintf(progress, "%s: p99 beside a slow reader ×%.2f; KiB of an idle stream %.1f\n", f.system.name,
			slowdowns[i], sizes[i])
	}
	plain := median(sizes[0])
	for i := range sizes[1] {
		sizes[1][i] -= plain
	}
	return []finding{
		{"p99 beside a slow reader, × what it is alone", median(slowdowns[0]), "×%.2f", slowdowns[1], 1.2},
		{"KiB of an idle stream at the primary, more than plain", plain, "%.1f", sizes[1], 12},
	}, nil
}

// besideSlowReader compares one stream's p99 while another one's caller reads slowly with what it
// is before and after.
func (f *fleet) besideSlowReader(ctx context.Context, cfg streamsConfig) ([]float64, error) {
	var rounds []round
	for disturbances := 0; len(rounds) < cfg.rounds; {
		var windows [3]window
		var disturbed error
		for i := range windows {
			if _, err := f.client.ask(ctx, command{Do: doRepeat, Callers: i % 2}, askTimeout); err != nil {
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
		} else if disturbances++; disturbances > maxRepeats {
			return nil, disturbed
		}
	}
	return findMetric("p99").ratios(rounds), nil
}

// idleStreams measures how many KiB the primary holds for one.
func (f *fleet) idleStreams(ctx context.Context, runs int) (sizes []float64, err error) {
	for range runs {
		var held [2]uint64
		for i, streams := range []int{1, manyStreams} {
			_, v, err := f.burst(ctx, streams, 300*time.Millisecond)
			if err != nil {
				return nil, err
			}
			if err := pause(ctx, idleFor); err != nil { // what its messages have left behind is forgotten
				return nil, err
			}
			e, err := f.servers[v.leader()].ask(ctx, command{Do: doMemory}, askTimeout)
			if err != nil {
				return nil, err
			}
			held[i] = e.Memory
		}
		sizes = append(sizes, (float64(held[1])-float64(held[0]))/(manyStreams-1)/1024)
	}
	return sizes, nil
}

// kills says how long many streams of one client are held up by the primary's death.
func (cfg streamsConfig) kills(ctx context.Context, progress io.Writer) (found []finding, err error) {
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
		fmt.Fprintf(progress, "kill -9: %d streams go on within %v\n", manyStreams, d)
	}
	return []finding{{fmt.Sprintf("ms until %d streams go on after kill -9", manyStreams), 0, "%.0f", took, 300}}, nil
}

// kill kills the primary of streams that are open, and returns how long it takes until each has a
// reply to what it sends then. The fleet is of no use afterwards.
func (f *fleet) kill(ctx context.Context, streams int) (time.Duration, error) {
	_, v, err := f.burst(ctx, streams, 300*time.Millisecond)
	if err != nil {
		return 0, err
	}
	begun := time.Now()
	f.servers[v.leader()].Kill()
	_, err = f.client.ask(ctx, command{Do: doLoad, Callers: streams}, loadTimeout)
	return time.Since(begun), err
}

package workload

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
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

// streamsConfig holds the flags of the streams benchmark.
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

// streamsPeer is the Raft system beside which messages are measured.
const streamsPeer = "hashicorp"

// Streams compares streaming calls with those of plain gRPC and hashicorp/raft. It prints a table.
func Streams(args []string, out, errOut io.Writer) error {
	cfg := streamsConfig{}
	err := cli.Parse("streams", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&cfg.system, "system", "stable", "`name` of the system to measure")
		f.IntVar(&cfg.rounds, "rounds", 7, "number of windows per measurement")
		f.IntVar(&cfg.runs, "runs", 5, "number of runs for the memory and failover measurements")
		f.DurationVar(&cfg.window, "window", 250*time.Millisecond, "duration of one measurement window")
	}, func() error {
		_, ok := system.Find(cfg.system)
		return errors.Join(cli.ErrorIf(!ok, "unknown -system %s", cfg.system),
			cli.ErrorIf(cfg.rounds < 1 || cfg.runs < 1 || cfg.window <= 0,
				"-rounds, -runs and -window must be positive"))
	})
	if err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(20 * time.Minute)
	defer cancel()
	cond := meter.Observe(ctx)
	rows := [][]string{{"Measurement", "Plain gRPC", "Understudy", "hashicorp/raft"}}
	for _, part := range []func(context.Context, io.Writer) ([][]string, error){
		cfg.measureMessages, cfg.measureOpenStreams, cfg.measureFailover,
	} {
		found, err := part(ctx, errOut)
		if err != nil {
			return err
		}
		rows = append(rows, found...)
	}
	cond.End(ctx)

	fmt.Fprintf(out, "Cells show the median and the range, and × marks a ratio to plain gRPC.\n\n")
	_, err = fmt.Fprintf(out, "%s# %v\n", report.Table(rows), cond)
	return err
}

// spread formats the median and the range of values, each with the given format.
func spread(format string, values []float64) string {
	mid, low, high := stats.Spread(values)
	return fmt.Sprintf(format+" ("+format+"–"+format+")", mid, low, high)
}

// load returns a configuration with one stream per caller.
func (cfg streamsConfig) load() measure.Plan {
	return measure.Plan{
		Config:  fleet.Config{Replicas: 3, Request: 100, Streams: true},
		Systems: []string{cfg.system, streamsPeer}, Callers: []int{1, 16, 64}, Rounds: cfg.rounds,
		Window: cfg.window, WarmUp: cfg.window / 5,
	}
}

// measureMessages measures CPU, latency and throughput per message.
func (cfg streamsConfig) measureMessages(ctx context.Context, progress io.Writer) ([][]string, error) {
	load := cfg.load()
	one, err := measure.Run(ctx, load, progress)
	if err != nil {
		return nil, err
	}
	load.Callers = []int{singleStreams}
	load.Sessions = singleStreams
	many, err := measure.Run(ctx, load, progress)
	if err != nil {
		return nil, err
	}

	row := func(title string, r *measure.Result, m measure.Metric, callers int) []string {
		ours := r.RoundsFor(cfg.system, callers)
		theirs := r.RoundsFor(streamsPeer, callers)
		return []string{title, report.Number(measure.FigureOf(m, ours).Plain),
			"× " + spread("%.2f", m.Ratios(ours)), "× " + spread("%.2f", m.Ratios(theirs))}
	}
	cpu := measure.FindMetric("cpu")
	return [][]string{
		row("CPU per message with one stream, in µs", one, cpu, 1),
		row("The same with 16 streams of one client", one, cpu, 16),
		row("The same with 64 streams of one client", one, cpu, 64),
		row("The same with 16 clients of one stream each", many, cpu, singleStreams),
		row("Median latency with one stream, in µs", one, measure.FindMetric("p50"), 1),
		row("Messages per second with 64 streams of one client", one, measure.CallRate, 64),
	}, nil
}

// measureOpenStreams measures the memory of an idle stream and a slow reader's effect on others.
func (cfg streamsConfig) measureOpenStreams(ctx context.Context, progress io.Writer) (_ [][]string, err error) {
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	fleets, err := fleet.StartAll(ctx, []string{"plain", cfg.system}, cfg.load().Config, etcd.Addr)
	defer fleet.StopAll(fleets)
	if err != nil {
		return nil, err
	}
	var slowdowns, sizes [2][]float64
	for i, f := range fleets {
		if slowdowns[i], err = measureSlowReader(ctx, f, cfg); err != nil {
			return nil, err
		}
		if sizes[i], err = idleStreams(ctx, f, cfg.runs); err != nil {
			return nil, err
		}
		fmt.Fprintf(progress, "%s: p99 with a slow reader ×%.2f; KiB per idle stream %.1f\n", f.System.Name,
			slowdowns[i], sizes[i])
	}
	return [][]string{
		{"p99 beside a slowly read stream, relative to none", spread("%.2f", slowdowns[0]),
			spread("%.2f", slowdowns[1]), ""},
		{"Memory per idle stream at the primary, in KiB", spread("%.1f", sizes[0]), spread("%.1f", sizes[1]), ""},
	}, nil
}

// measureSlowReader returns the ratios of one stream's p99 with and without a slowly read stream on
// the same connection.
func measureSlowReader(ctx context.Context, f *fleet.Fleet, cfg streamsConfig) ([]float64, error) {
	var rounds []measure.Round
	for disturbances := 0; len(rounds) < cfg.rounds; {
		var windows [3]fleet.Window
		var disturbed error
		for i := range windows {
			if _, err := f.Client.Request(ctx, control.Command{Do: control.DoSlowReaders, Callers: i % 2},
				control.RequestTimeout); err != nil {
				return nil, err
			}
			var err error
			windows[i], err = f.Window(ctx, 1, cfg.window/5, 2*cfg.window)
			if err != nil && !errors.Is(err, fleet.ErrDisturbed) {
				return nil, err
			}
			disturbed = errors.Join(disturbed, err)
		}
		if disturbed == nil {
			rounds = append(rounds, measure.Round{Before: windows[0], Window: windows[1], After: windows[2]})
			continue
		}
		disturbances++
		if disturbances > measure.MaxRetries {
			return nil, disturbed
		}
	}
	return measure.FindMetric("p99").Ratios(rounds), nil
}

// idleStreams measures the primary's memory per idle stream, in KiB.
func idleStreams(ctx context.Context, f *fleet.Fleet, runs int) (sizes []float64, err error) {
	for range runs {
		var held [2]uint64
		for i, streams := range []int{1, manyStreams} {
			_, v, err := f.Burst(ctx, streams, 300*time.Millisecond)
			if err != nil {
				return nil, err
			}
			if err := cli.Pause(ctx, idleFor); err != nil { // let the primary free retained messages
				return nil, err
			}
			e, err := f.Servers[v.Leader()].Request(ctx, control.Command{Do: control.DoMemory}, control.RequestTimeout)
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
func (cfg streamsConfig) measureFailover(ctx context.Context, progress io.Writer) (_ [][]string, err error) {
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	var took []float64
	s, _ := system.Find(cfg.system)
	for range cfg.runs {
		f, err := fleet.Start(ctx, s, cfg.load().Config, etcd.Addr)
		var d time.Duration
		if err == nil {
			d, err = kill(ctx, f, manyStreams)
		}
		f.Stop()
		if err != nil {
			return nil, err
		}
		took = append(took, float64(d)/float64(time.Millisecond))
		fmt.Fprintf(progress, "kill -9: %d streams resumed within %v\n", manyStreams, d)
	}
	title := fmt.Sprintf("Time until %d streams have resumed after `kill -9`, in ms", manyStreams)
	return [][]string{{title, "", spread("%.0f", took), "They fail"}}, nil
}

// kill opens streams, kills the primary, and returns the time until every stream has completed
// another exchange. The fleet cannot be reused.
func kill(ctx context.Context, f *fleet.Fleet, streams int) (time.Duration, error) {
	_, v, err := f.Burst(ctx, streams, 300*time.Millisecond)
	if err != nil {
		return 0, err
	}
	started := time.Now()
	f.Servers[v.Leader()].Kill()
	_, err = f.Client.Request(ctx, control.Command{Do: control.DoLoad, Callers: streams}, fleet.LoadTimeout)
	return time.Since(started), err
}

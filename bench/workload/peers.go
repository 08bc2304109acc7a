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

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/measure"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/system"
)

// A peer is a row of the table: a system and its samples.
type peer struct {
	system, title string

	cpu        []float64 // µs per call at peerRate
	throughput []float64 // calls per second
}

// figure returns the name of one of the peer's figures.
func (p *peer) figure(quantity string) string {
	return strings.ReplaceAll(p.system, "-", "_") + "_" + quantity
}

// allPeers returns the systems of the table. Each replicated one replies once two of its three
// servers have synced the call to their disks.
func allPeers() []*peer {
	return []*peer{
		{system: "sync", title: "Understudy"},
		{system: "hashicorp-disk", title: "hashicorp/raft"},
		{system: "etcdraft-disk", title: "etcd's raft"},
		{system: "dragonboat-disk", title: "dragonboat"},
		{system: "etcd-disk", title: "etcd"},
		{system: "restate", title: "Restate " + system.RestateVersion},
		{system: "plain", title: "One plain gRPC server without a disk"},
	}
}

const (
	// peerRate is in calls per second. At this rate Restate already uses about half of a core, and
	// at a higher one its latency on two cores would mostly be time in queues.
	peerRate    = 30
	peerCallers = 64
	peerDelay   = time.Millisecond
	// peerLatencyWindows is the length of the latency measurement.
	peerLatencyWindows = 8
)

// peersRun is a run of the peers benchmark.
type peersRun struct {
	peers         []*peer
	rounds        int
	window        time.Duration
	etcd          string
	out, progress io.Writer
}

// Peers compares Understudy with all other systems at equal durability, in name=value lines.
func Peers(args []string, out, errOut io.Writer) error {
	r := &peersRun{peers: allPeers(), out: out, progress: errOut}
	var known []string
	for _, p := range r.peers {
		known = append(known, p.system)
	}
	var list string
	var names []string
	err := cli.Parse("peers", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&list, "systems", strings.Join(known, ","), "comma-separated systems to measure")
		f.IntVar(&r.rounds, "rounds", stats.MinSamples, "number of new clusters per system")
		f.DurationVar(&r.window, "window", time.Second, "duration of one measurement window")
	}, func() error {
		names = strings.Split(list, ",")
		unknown := slices.ContainsFunc(names, func(name string) bool { return !slices.Contains(known, name) })
		return errors.Join(cli.ErrorIf(unknown, "-systems must list some of %s", strings.Join(known, ", ")),
			cli.ErrorIf(r.rounds < 1 || r.window <= 0, "-rounds and -window must be positive"))
	})
	if err != nil {
		return err
	}
	r.peers = slices.DeleteFunc(r.peers, func(p *peer) bool { return !slices.Contains(names, p.system) })
	ctx, cancel := cli.Interruptible(time.Hour)
	defer cancel()
	if slices.Contains(names, "restate") {
		if err := system.InstallRestate(ctx, errOut); err != nil {
			return err
		}
	}
	sync, err := meter.MeasureSyncLatency()
	if err != nil {
		return err
	}
	fmt.Fprintf(out, "fsync_us=%.0f\n", stats.Microseconds(sync))
	return observe(time.Hour, out, func(ctx context.Context, etcd string) error {
		r.etcd = etcd
		return r.run(ctx)
	})
}

// run measures one system at a time, because the timers of an idle one would disturb the others.
func (r *peersRun) run(ctx context.Context) (err error) {
	for _, p := range r.peers {
		err = errors.Join(err, r.withCluster(ctx, p, peerDelay, r.measureLatency))
	}

	order := slices.Clone(r.peers)
	for range r.rounds {
		for _, p := range order {
			err = errors.Join(err, r.withCluster(ctx, p, 0, r.measureRound))
		}
		slices.Reverse(order) // cancels a drift of the machine's speed
	}

	for _, p := range r.peers {
		if len(p.cpu) > 0 {
			printMedian(r.out, p.figure("cpu_us"), p.cpu)
			printMedian(r.out, p.figure("calls_per_s"), p.throughput)
		}
	}
	return err
}

// withCluster calls take with a new cluster of p. After an error it prints a note, and retries
// once.
func (r *peersRun) withCluster(
	ctx context.Context, p *peer, delay time.Duration, take func(context.Context, *peer, *fleet.Fleet) error,
) (err error) {
	s, _ := system.Find(p.system)
	cfg := fleet.DefaultConfig()
	cfg.Delay = delay
	for range 2 {
		if ctx.Err() != nil {
			return context.Cause(ctx)
		}

		var f *fleet.Fleet
		f, err = fleet.Start(ctx, s, cfg, r.etcd)
		if err == nil {
			err = take(ctx, p, f)
		}
		f.Stop()
		if err == nil {
			return nil
		}
		fmt.Fprintf(r.out, "# Discarded an attempt of %s: %.300q\n", p.system, err)
	}
	return err
}

func (r *peersRun) measureLatency(ctx context.Context, p *peer, f *fleet.Fleet) error {
	w, err := f.Measure(ctx, fleet.Load{Rate: peerRate, WarmUp: r.window, For: peerLatencyWindows * r.window})
	if err = errors.Join(err, f.Check(ctx)); err != nil {
		return err
	}
	_, err = fmt.Fprintf(r.out, "%s=%.2f\n", p.figure("p50_ms"), inMilliseconds(w.P50))
	return err
}

// measureRound takes one sample of the CPU time, and one of the throughput.
func (r *peersRun) measureRound(ctx context.Context, p *peer, f *fleet.Fleet) error {
	atRate, err := f.Measure(ctx, fleet.Load{Rate: peerRate, WarmUp: r.window / 2, For: r.window * 3 / 2})
	if err != nil {
		return err
	}
	saturated, err := f.Measure(ctx, fleet.Load{Callers: peerCallers, WarmUp: r.window / 2, For: r.window})
	if err = errors.Join(err, f.Check(ctx)); err != nil {
		return err
	}

	cpu := measure.FindMetric("cpu").Value(atRate)
	throughput := measure.CallRate.Value(saturated)
	p.cpu = append(p.cpu, cpu)
	p.throughput = append(p.throughput, throughput)
	fmt.Fprintf(r.progress, "%s: %.0f µs of CPU per call, %.0f calls/s\n", p.system, cpu, throughput)
	return nil
}

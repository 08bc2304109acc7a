package workload

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/measure"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/report"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// A peer is a row of the table: a system and its samples.
type peer struct {
	system, title string

	latency                 fleet.Window // with peerDelay
	cpuAtRate, cpuSaturated []float64    // µs per call
	throughput              []float64    // calls per second
	pauses                  []float64    // ms
	failed, duplicates      int          // in all failovers
}

// allPeers returns the systems of the table. Each replies once two of its three servers have synced
// the call to their disks.
func allPeers() []*peer {
	return []*peer{
		{system: "sync", title: "Understudy"},
		{system: "hashicorp-disk", title: "hashicorp/raft"},
		{system: "etcdraft-disk", title: "etcd's raft"},
		{system: "dragonboat-disk", title: "dragonboat"},
		{system: "etcd-disk", title: "etcd"},
		{system: "restate", title: "Restate " + system.RestateVersion},
	}
}

const (
	// peerRate is in calls per second. At this rate Restate already uses about half of a core, and
	// at a higher one its latency on two cores would mostly be time in queues.
	peerRate    = 30
	peerCallers = 64
	peerDelay   = time.Millisecond
	// peerLatencyWindows is the length of the latency measurement, because p99 needs many calls.
	peerLatencyWindows = 12
)

// peersRun is a run of the peers benchmark.
type peersRun struct {
	peers         []*peer
	rounds        int
	bound, window time.Duration
	etcd          string
	progress      io.Writer
	notes         []string
}

// Peers prints one table that compares Understudy with all other systems at equal durability. If
// the table is complete, Peers also writes it to the benchmark reference and the results file.
func Peers(args []string, out, errOut io.Writer) error {
	r := &peersRun{peers: allPeers(), progress: errOut}
	var known []string
	for _, p := range r.peers {
		known = append(known, p.system)
	}
	var dir, list string
	var names []string
	err := cli.Parse("peers", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&dir, "folder", ".", "`directory` of "+report.ResultsFile+"; its parent has the documentation")
		f.StringVar(&list, "systems", strings.Join(known, ","), "comma-separated systems to measure")
		f.IntVar(&r.rounds, "rounds", 15, "maximum number of rounds, each of which has one failover per system")
		f.DurationVar(&r.bound, "bound", 6*time.Minute, "time budget, which may reduce the number of rounds")
		f.DurationVar(&r.window, "window", time.Second, "duration of one measurement window")
	}, func() error {
		names = strings.Split(list, ",")
		unknown := slices.ContainsFunc(names, func(name string) bool { return !slices.Contains(known, name) })
		return errors.Join(cli.ErrorIf(unknown, "-systems must list some of %s", strings.Join(known, ", ")),
			cli.ErrorIf(r.rounds < 1 || r.bound <= 0 || r.window <= 0, "-rounds, -bound and -window must be positive"))
	})
	if err != nil {
		return err
	}
	r.peers = slices.DeleteFunc(r.peers, func(p *peer) bool { return !slices.Contains(names, p.system) })
	ctx, cancel := cli.Interruptible(r.bound + time.Hour)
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
	cond := meter.Observe(ctx)
	err = r.run(ctx)
	cond.End(ctx)
	fmt.Fprintf(out, "%s%v\n", r.table(), cond)
	if err = errors.Join(err, r.checkComplete()); err != nil || len(r.peers) < len(known) {
		return err
	}
	return r.write(dir, cond, sync)
}

// run measures one system at a time, because the timers of an idle one would disturb the others.
func (r *peersRun) run(ctx context.Context) (err error) {
	deadline := time.Now().Add(r.bound)
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	r.etcd = etcd.Addr
	for _, p := range r.peers {
		r.withCluster(ctx, p, peerDelay, r.measureLatency)
	}
	order := slices.Clone(r.peers)
	for range r.rounds {
		began := time.Now()
		for _, p := range order {
			r.withCluster(ctx, p, 0, r.measureRound)
		}
		slices.Reverse(order) // cancels a drift of the machine's speed
		if ctx.Err() != nil || time.Until(deadline) < time.Since(began) {
			break
		}
	}
	return context.Cause(ctx)
}

// withCluster calls take with a new cluster of p. After an error it adds a note, and retries once.
func (r *peersRun) withCluster(
	ctx context.Context, p *peer, delay time.Duration, take func(context.Context, *peer, *fleet.Fleet) error,
) {
	s, _ := system.Find(p.system)
	// After kill -9 a connection fails at once, so an attempt needs no timeout of its own.
	cfg := fleet.Config{Replicas: 3, Request: 100, Deadline: fleet.GapBound, Attempt: fleet.GapBound, Delay: delay}
	for attempt := 0; attempt < 2 && ctx.Err() == nil; attempt++ {
		began := time.Now()
		f, err := fleet.Start(ctx, s, cfg, r.etcd)
		if err == nil {
			fmt.Fprintf(r.progress, "%s: started in %.1f s\n", p.system, time.Since(began).Seconds())
			err = take(ctx, p, f)
		}
		f.Stop()
		if err == nil {
			return
		}
		fmt.Fprintf(r.progress, "%s: %v\n", p.system, err)
		r.notes = append(r.notes, strings.ReplaceAll(fmt.Sprintf("%s: %.300v", p.title, err), "\n", " "))
	}
}

func (r *peersRun) measureLatency(ctx context.Context, p *peer, f *fleet.Fleet) error {
	w, err := f.Measure(ctx, fleet.Load{Rate: peerRate, WarmUp: r.window, For: peerLatencyWindows * r.window})
	if err = errors.Join(err, f.Check(ctx)); err != nil {
		return err
	}
	p.latency = w
	fmt.Fprintf(r.progress, "%s: p50 %v, p99 %v\n", p.system, w.P50, w.P99)
	return nil
}

// measureRound measures the CPU time under both loads, and then kills the leader.
func (r *peersRun) measureRound(ctx context.Context, p *peer, f *fleet.Fleet) error {
	atRate, err := f.Measure(ctx, fleet.Load{Rate: peerRate, WarmUp: r.window / 2, For: r.window * 3 / 2})
	if err != nil {
		return err
	}
	saturated, err := f.Measure(ctx, fleet.Load{Callers: peerCallers, WarmUp: r.window / 2, For: r.window})
	if err != nil {
		return err
	}
	t, err := f.Trial(ctx, killed)
	if err != nil {
		return err
	}
	if !t.Gap.Recovered {
		return fmt.Errorf("the calls did not resume within %v of a failover", fleet.GapBound)
	}
	cpu := measure.FindMetric("cpu")
	p.cpuAtRate = append(p.cpuAtRate, cpu.Value(atRate))
	p.cpuSaturated = append(p.cpuSaturated, cpu.Value(saturated))
	p.throughput = append(p.throughput, measure.CallRate.Value(saturated))
	p.pauses = append(p.pauses, 1000*t.Gap.Slowest.Seconds())
	p.failed += t.Gap.Failed
	p.duplicates += int(t.Duplicates)
	fmt.Fprintf(r.progress, "%s: %.0f and %.0f µs of CPU per call, pause %v\n", p.system, cpu.Value(atRate),
		cpu.Value(saturated), t.Gap.Slowest)
	return nil
}

// checkComplete returns nil if every cell of the table has a sample.
func (r *peersRun) checkComplete() (err error) {
	for _, p := range r.peers {
		err = errors.Join(err,
			cli.ErrorIf(p.latency.Calls == 0 || len(p.pauses) == 0, "%s lacks a measurement", p.title))
	}
	return err
}

// spreadCell formats the median and the range of values.
func spreadCell(values []float64) string {
	mid, low, high := stats.Spread(values)
	return fmt.Sprintf("%.0f (%.0f–%.0f)", mid, low, high)
}

func (r *peersRun) table() string {
	rows := [][]string{{"System", fmt.Sprintf("CPU per call at %d calls/s, µs", peerRate),
		fmt.Sprintf("With %d callers", peerCallers), "Their calls/s", "p50, ms", "p99, ms",
		"Pause after `kill -9`, ms", "Kills", "Failed calls", "Repeated calls"}}
	for _, p := range r.peers {
		rows = append(rows, []string{p.title, spreadCell(p.cpuAtRate), spreadCell(p.cpuSaturated),
			fmt.Sprintf("%.0f", stats.Median(p.throughput)), report.Milliseconds(p.latency.P50),
			report.Milliseconds(p.latency.P99), spreadCell(p.pauses), fmt.Sprint(len(p.pauses)), fmt.Sprint(p.failed),
			fmt.Sprint(p.duplicates)})
	}
	var b strings.Builder
	report.WriteTable(&b, rows)
	return b.String()
}

// write replaces the section peers of the reference and of the results file.
func (r *peersRun) write(dir string, cond *meter.Conditions, sync time.Duration) error {
	text := fmt.Sprintf("`make bench NAME=peers`, at revision %s. Cells show the median and the range over new "+
		"clusters, one for each kill.\nThe latencies are those of %d calls at %d calls/s, with %v per network hop. "+
		"An fsync took %v.\n\n%s", revisionOf(cond.String()), r.peers[0].latency.Calls, peerRate, peerDelay,
		sync.Round(10*time.Microsecond), r.table())
	results := fmt.Sprintf("## Peers\n\n%v\n\nSee the [method](README.md#peers).\n\n%s", cond, text)
	if len(r.notes) > 0 {
		results += "These attempts were discarded:\n\n- " + strings.Join(r.notes, "\n- ")
		text += fmt.Sprintf("Discarded attempts: %d; see the [full run](../../bench/RESULTS.md#peers).", len(r.notes))
	}
	return errors.Join(report.WriteSection(dir, "peers", results),
		report.ReplaceSection(filepath.Join(dir, report.ReferenceFile), "peers", text))
}

package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// joinsConfig holds the flags of the joins subcommand.
type joinsConfig struct {
	dir  string
	runs int
	only string
}

const joinWarmUp = 3 * time.Second // also provides the baseline p99

// joinCase is a scenario in which replicas are killed under load and restarted.
type joinCase struct {
	name, system string
	bulk         int     // snapshot size in MiB
	primary      bool    // kill the primary instead of a backup
	all          bool    // kill all replicas
	goal         float64 // target recovery time in seconds
	maxSlowdown  float64 // target ratio of p99 during the rejoin to the baseline; 0: not reported
	maxExtraMiB  float64 // target memory increase over the first case; 0: not reported
}

// joinCases lists the scenarios in table order.
var joinCases = []joinCase{
	// The target recovery time is the registration lease's TTL plus 1 s.
	{name: "the primary, in memory", system: "reflected", primary: true, goal: 3},
	{name: "the primary, on disk", system: "async", primary: true, goal: 1},
	{name: "a backup with 256 MiB, in memory", system: "reflected", bulk: 256, goal: 10, maxSlowdown: 2},
	{name: "a backup with 256 MiB, on disk", system: "async", bulk: 256, goal: 1, maxSlowdown: 2},
	{name: "a backup with 1 GiB, in memory", system: "reflected", bulk: 1 << 10, maxExtraMiB: 64},
	{name: "all, on disk", system: "sync", all: true, goal: 3},
	{name: "all with 256 MiB, on disk", system: "sync", bulk: 256, all: true, goal: 3},
}

// rejoinResult holds the measurements of one run.
type rejoinResult struct {
	// Recovery is the time from the restart until the replica is in-sync or, if all replicas were
	// killed, until the first reply.
	Recovery time.Duration
	// P99Before and P99During are call latencies before and during the rejoin. P99During is 0 if
	// all replicas were killed.
	P99Before, P99During time.Duration
	// Joiner is the restarted replica's peak memory, and Others the highest peak among the rest, in
	// bytes.
	Joiner, Others uint64
}

// joinsMain runs the joins subcommand and writes its section of RESULTS.md.
func joinsMain(args []string, errOut io.Writer) error {
	cfg := joinsConfig{}
	err := parse("joins", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&cfg.dir, "folder", ".", "output `directory` for "+resultsFile)
		f.IntVar(&cfg.runs, "runs", 3, "runs per scenario")
		f.StringVar(&cfg.only, "only", "", "run only scenarios whose name contains this `text`; write no file")
	}, func() error { return errorIf(cfg.runs < 1, "-runs must be positive") })
	if err != nil {
		return err
	}
	ctx, cancel := interruptible(time.Hour)
	defer cancel()
	cond := observe(ctx)
	var found []resultRow
	var first []rejoinResult // the memory baseline
	for _, c := range joinCases {
		if !strings.Contains(c.name, cfg.only) {
			continue
		}
		all, err := c.run(ctx, cfg.runs, errOut)
		if err != nil {
			return fmt.Errorf("%s: %w", c.name, err)
		}
		if first == nil {
			first = all
		}
		found = append(found, c.rows(all, first)...)
	}
	cond.end(ctx)
	if cfg.only != "" {
		return writeRows(errOut, "measured", found)
	}
	return writeJoins(cfg.dir, cond, found)
}

// rows returns the table rows of one scenario.
func (c joinCase) rows(all, first []rejoinResult) (found []resultRow) {
	add := func(label, format string, goal float64, of func(rejoinResult) float64) {
		values := make([]float64, len(all))
		for i, b := range all {
			values[i] = of(b)
		}
		found = append(found, resultRow{label: label, format: format, values: values, goal: goal})
	}
	add(c.name+", s", "%.2f", c.goal, func(b rejoinResult) float64 { return b.Recovery.Seconds() })
	if c.maxSlowdown > 0 {
		add("- p99 during the rejoin, × baseline", "%.2f", c.maxSlowdown, func(b rejoinResult) float64 {
			return float64(b.P99During) / float64(b.P99Before)
		})
	}
	if c.maxExtraMiB > 0 {
		lo := first[0]
		for _, b := range first {
			lo.Joiner = min(lo.Joiner, b.Joiner)
			lo.Others = min(lo.Others, b.Others)
		}
		add("- extra memory of the joiner, MiB", "%.0f", c.maxExtraMiB, func(b rejoinResult) float64 {
			return (float64(b.Joiner) - float64(lo.Joiner)) / (1 << 20)
		})
		add("- extra memory of another replica, MiB", "%.0f", c.maxExtraMiB, func(b rejoinResult) float64 {
			return (float64(b.Others) - float64(lo.Others)) / (1 << 20)
		})
	}
	return found
}

func writeJoins(dir string, cond *conditions, found []resultRow) error {
	var b strings.Builder
	fmt.Fprintf(&b, "## Restarted replicas\n\n%v\n\n%d callers pause for %v after each call. One or all of the "+
		"3 replicas are killed and restarted immediately. Times run from the restart until the replica "+
		"is in-sync or, if all were killed, until the first reply. Single restarts use `Reflected`, with "+
		"`disk.Async` if on disk; full restarts use `Stable` with `disk.Sync`. Large snapshots are "+
		"generated and verified on the fly. Extra memory is relative to the first row, whose state is "+
		"small. Cells show the median (minimum - maximum).\n\n",
		cond, gapCallers, gapThink)
	rows := [][]string{{"", "measured"}}
	for _, f := range found {
		rows = append(rows, []string{f.label, f.figures()})
	}
	writeTable(&b, rows)
	return writeSection(dir, "joins", b.String())
}

func (c joinCase) config() config {
	return config{Replicas: 3, Request: 100, Deadline: gapBound, Think: gapThink, Bulk: c.bulk, NoBallast: true}
}

// run repeats the scenario on one fleet.
func (c joinCase) run(ctx context.Context, runs int, progress io.Writer) (all []rejoinResult, err error) {
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	s, _ := findSystem(c.system)
	f, err := startFleet(ctx, s, c.config(), etcd.Addr)
	defer f.stop()
	for run := 0; run < runs && err == nil; run++ {
		var b rejoinResult
		if b, err = f.killAndRejoin(ctx, c, joinWarmUp); err == nil {
			all = append(all, b)
			fmt.Fprintf(progress, "%s, run %d: recovered in %v; p99 %v (before: %v); peak %d MiB (others: %d)\n",
				c.name, run+1, b.Recovery, b.P99During, b.P99Before, b.Joiner>>20, b.Others>>20)
		}
	}
	return all, err
}

// killAndRejoin kills servers under load, restarts them, and waits until the group has recovered.
func (f *fleet) killAndRejoin(ctx context.Context, c joinCase, warmUp time.Duration) (b rejoinResult, err error) {
	load, before, err := f.burst(ctx, gapCallers, warmUp)
	if err != nil {
		return b, err
	}
	b.P99Before = load.P99
	leader := before.leader()
	end := f.beginGap(ctx, f.client)
	defer end()
	if err := awaitCalls(ctx, f.client); err != nil {
		return b, err
	}
	victims := []int{(leader + 1) % len(f.servers)}
	if c.primary {
		victims[0] = leader
	}
	for n := 2; c.all && n <= len(f.servers); n++ {
		victims = append(victims, (leader+n)%len(f.servers))
	}
	for _, i := range victims {
		f.servers[i].Kill()
	}
	for _, i := range victims {
		<-f.servers[i].Done
	}
	if err := f.restart(victims); err != nil {
		return b, err
	}
	at := time.Now()
	if !c.all {
		if _, err := f.await(ctx, func(v view) error {
			return errors.Join(v.checkFormed(), errorIf(!v[victims[0]].Status.Ready, "restarted replica is not ready"))
		}); err != nil {
			return b, err
		}
		b.Recovery = time.Since(at)
		at = time.Now()
	}
	if _, err := f.client.request(ctx, command{Do: doSetFaultTime, At: at}, requestTimeout); err != nil {
		return b, err
	}
	e := end()
	switch {
	case e.err != nil:
		return b, e.err
	case !e.Gap.Recovered:
		return b, fmt.Errorf("calls did not resume: %+v", *e.Gap)
	case c.all:
		b.Recovery = e.Gap.FirstReply
	default:
		b.P99During = e.Gap.P99Before
	}
	if err := f.finishTrial(ctx, fault{}, leader, at, &trial{Gap: *e.Gap}); err != nil {
		return b, err
	}
	peaks := make([]uint64, len(f.servers))
	err = f.eachServer(ctx, command{Do: doPeak}, requestTimeout, func(i int, e event) { peaks[i] = e.Memory })
	b.Joiner = peaks[victims[0]]
	peaks[victims[0]] = 0
	b.Others = slices.Max(peaks)
	return b, err
}

// restart restarts the given servers, which must have exited.
func (f *fleet) restart(victims []int) error {
	for _, i := range victims {
		p, err := f.startServer(i)
		if err != nil {
			return err
		}
		f.servers[i] = p
	}
	return nil
}

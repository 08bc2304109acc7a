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
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/report"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// joinsConfig holds the flags of the joins benchmark.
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

// Joins runs the measurements and writes its section of RESULTS.md.
func Joins(args []string, _, errOut io.Writer) error {
	cfg := joinsConfig{}
	err := cli.Parse("joins", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&cfg.dir, "folder", ".", "output `directory` for "+report.ResultsFile)
		f.IntVar(&cfg.runs, "runs", 3, "runs per scenario")
		f.StringVar(&cfg.only, "only", "", "run only scenarios whose name contains this `text`; write no file")
	}, func() error { return cli.ErrorIf(cfg.runs < 1, "-runs must be positive") })
	if err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(time.Hour)
	defer cancel()
	cond := meter.Observe(ctx)
	var found []report.Row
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
	cond.End(ctx)
	if cfg.only != "" {
		return report.WriteRows(errOut, "measured", found)
	}
	return writeJoins(cfg.dir, cond, found)
}

// rows returns the table rows of one scenario.
func (c joinCase) rows(all, first []rejoinResult) (found []report.Row) {
	add := func(label, format string, goal float64, of func(rejoinResult) float64) {
		values := make([]float64, len(all))
		for i, b := range all {
			values[i] = of(b)
		}
		found = append(found, report.Row{Label: label, Format: format, Values: values, Goal: goal})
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

func writeJoins(dir string, cond *meter.Conditions, found []report.Row) error {
	var b strings.Builder
	fmt.Fprintf(&b, "## Restarted replicas\n\n%v\n\n%d callers pause for %v after each call. One or all of the "+
		"3 replicas are killed and restarted immediately. Times run from the restart until the replica "+
		"is in-sync or, if all were killed, until the first reply. Single restarts use `Reflected`, with "+
		"`disk.Async` if on disk; full restarts use `Stable` with `disk.Sync`. Large snapshots are "+
		"generated and verified on the fly. Extra memory is relative to the first row, whose state is "+
		"small. Cells show the median (minimum - maximum).\n\n",
		cond, fleet.GapCallers, fleet.GapThink)
	rows := [][]string{{"", "measured"}}
	for _, f := range found {
		rows = append(rows, []string{f.Label, f.Figures()})
	}
	report.WriteTable(&b, rows)
	return report.WriteSection(dir, "joins", b.String())
}

func (c joinCase) config() fleet.Config {
	return fleet.Config{Replicas: 3, Request: 100, Deadline: fleet.GapBound, Think: fleet.GapThink, Bulk: c.bulk,
		NoBallast: true}
}

// run repeats the scenario on one fleet.
func (c joinCase) run(ctx context.Context, runs int, progress io.Writer) (all []rejoinResult, err error) {
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	s, _ := system.Find(c.system)
	f, err := fleet.Start(ctx, s, c.config(), etcd.Addr)
	defer f.Stop()
	for run := 0; run < runs && err == nil; run++ {
		var b rejoinResult
		if b, err = killAndRejoin(ctx, f, c, joinWarmUp); err == nil {
			all = append(all, b)
			fmt.Fprintf(progress, "%s, run %d: recovered in %v; p99 %v (before: %v); peak %d MiB (others: %d)\n",
				c.name, run+1, b.Recovery, b.P99During, b.P99Before, b.Joiner>>20, b.Others>>20)
		}
	}
	return all, err
}

// killAndRejoin kills servers under load, restarts them, and waits until the group has recovered.
func killAndRejoin(ctx context.Context, f *fleet.Fleet, c joinCase, warmUp time.Duration) (b rejoinResult, err error) {
	load, before, err := f.Burst(ctx, fleet.GapCallers, warmUp)
	if err != nil {
		return b, err
	}
	b.P99Before = load.P99
	leader := before.Leader()
	end := f.BeginGap(ctx, f.Client)
	defer end()
	if err := fleet.AwaitCalls(ctx, f.Client); err != nil {
		return b, err
	}
	victims := []int{(leader + 1) % len(f.Servers)}
	if c.primary {
		victims[0] = leader
	}
	for n := 2; c.all && n <= len(f.Servers); n++ {
		victims = append(victims, (leader+n)%len(f.Servers))
	}
	for _, i := range victims {
		f.Servers[i].Kill()
	}
	for _, i := range victims {
		<-f.Servers[i].Done
	}
	if err := f.Restart(victims); err != nil {
		return b, err
	}
	at := time.Now()
	if !c.all {
		if _, err := f.Await(ctx, func(v fleet.View) error {
			return errors.Join(v.CheckFormed(),
				cli.ErrorIf(!v[victims[0]].Status.Ready, "restarted replica is not ready"))
		}); err != nil {
			return b, err
		}
		b.Recovery = time.Since(at)
		at = time.Now()
	}
	if _, err := f.Client.Request(ctx, control.Command{Do: control.DoSetFaultTime, At: at},
		control.RequestTimeout); err != nil {
		return b, err
	}
	e := end()
	switch {
	case e.Err != nil:
		return b, e.Err
	case !e.Gap.Recovered:
		return b, fmt.Errorf("calls did not resume: %+v", *e.Gap)
	case c.all:
		b.Recovery = e.Gap.FirstReply
	default:
		b.P99During = e.Gap.P99Before
	}
	if err := f.FinishTrial(ctx, fleet.Fault{}, leader, at, &fleet.Trial{Gap: *e.Gap}); err != nil {
		return b, err
	}
	peaks := make([]uint64, len(f.Servers))
	err = f.EachServer(ctx, control.Command{Do: control.DoPeak}, control.RequestTimeout, func(i int, e control.Event) {
		peaks[i] = e.Memory
	})
	b.Joiner = peaks[victims[0]]
	peaks[victims[0]] = 0
	b.Others = slices.Max(peaks)
	return b, err
}

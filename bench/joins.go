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

// joinsConfig is what the subcommand joins can be told.
type joinsConfig struct {
	folder string
	runs   int
	only   string
}

const joinWarmUp = 3 * time.Second // whose p99 is what it was before

// A joinCase is replicas of one kind that are killed under load, and come back.
type joinCase struct {
	name, system string
	bulk         int     // MiB
	primary      bool    // is killed; else a backup is
	all          bool    // are killed
	alone        bool    // one of them comes back before the others
	goal         float64 // seconds
	slower       float64 // goal for the callers' p99 meanwhile, × what it was before; 0: none
	more         float64 // goal for the memory that it takes more than the first case, MiB; 0: none
}

// joinCases are in the order of the table.
var joinCases = []joinCase{
	// a lease, and a second
	{name: "the primary, in memory", system: "reflected", primary: true, goal: 3},
	{name: "the primary, on disk", system: "async", primary: true, goal: 1},
	{name: "a backup with 256 MiB, in memory", system: "reflected", bulk: 256, goal: 10, slower: 2},
	{name: "a backup with 256 MiB, on disk", system: "async", bulk: 256, goal: 1, slower: 2},
	{name: "a backup with 1 GiB, in memory", system: "reflected", bulk: 1 << 10, more: 64},
	{name: "all, on disk", system: "sync", all: true, goal: 3},
	{name: "all with 256 MiB, on disk", system: "sync", bulk: 256, all: true, goal: 3},
	// RecoverWait, and 3 s
	{name: "all, on disk, and one comes back", system: "sync", all: true, alone: true, goal: 13},
}

// A comeback is what one of them was like.
type comeback struct {
	// Within is the time since the last one that comes back was started: until it is in-sync, or,
	// if all were killed, until a call has its reply.
	Within time.Duration
	// Before and Meanwhile are the callers' p99; of calls that are held up while nobody is there,
	// it isn't known.
	Before, Meanwhile time.Duration
	// Joiner and Others is the most memory that the process has had that came back, and any other
	// replica's: in bytes.
	Joiner, Others uint64
}

// joinsMain is the subcommand joins: it measures all cases, and writes their section of the
// results.
func joinsMain(args []string, errOut io.Writer) error {
	cfg := joinsConfig{}
	err := parse("joins", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&cfg.folder, "folder", ".", "the `folder` of "+resultsFile)
		f.IntVar(&cfg.runs, "runs", 3, "how often each happens")
		f.StringVar(&cfg.only, "only", "", "only what has this `text` in its name; nothing is written then")
	}, func() error { return complain(cfg.runs < 1, "-runs must be positive") })
	if err != nil {
		return err
	}
	ctx, cancel := interruptible(time.Hour)
	defer cancel()
	seen := observe(ctx)
	var found []finding
	var first []comeback // of the first case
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
		found = append(found, c.findings(all, first)...)
	}
	seen.end(ctx)
	if cfg.only != "" {
		return writeFindings(errOut, "measured", found)
	}
	return writeJoins(cfg.folder, seen, found)
}

// findings are the rows of one case.
func (c joinCase) findings(all, first []comeback) (found []finding) {
	add := func(what, format string, goal float64, of func(comeback) float64) {
		values := make([]float64, len(all))
		for i, b := range all {
			values[i] = of(b)
		}
		found = append(found, finding{what: what, format: format, values: values, goal: goal})
	}
	add(c.name+", s", "%.2f", c.goal, func(b comeback) float64 { return b.Within.Seconds() })
	if c.slower > 0 {
		add("- callers' p99 meanwhile, × what it was before", "%.2f", c.slower, func(b comeback) float64 {
			return float64(b.Meanwhile) / float64(b.Before)
		})
	}
	if c.more > 0 {
		least := first[0]
		for _, b := range first {
			least.Joiner, least.Others = min(least.Joiner, b.Joiner), min(least.Others, b.Others)
		}
		add("- its memory, MiB more than with no state", "%.0f", c.more, func(b comeback) float64 {
			return (float64(b.Joiner) - float64(least.Joiner)) / (1 << 20)
		})
		add("- another replica's memory, MiB more", "%.0f", c.more, func(b comeback) float64 {
			return (float64(b.Others) - float64(least.Others)) / (1 << 20)
		})
	}
	return found
}

func writeJoins(folder string, seen *conditions, found []finding) error {
	var b strings.Builder
	fmt.Fprintf(&b, "## Replicas that come back\n\n%v\n\n"+
		"%d callers, each with a pause of %v after a call, and 3 replicas. Some are killed, and started again "+
		"at once. The time is from the start of the last one that comes back: until it is in-sync, or, where all "+
		"were killed, until a call has its reply. They are at `Reflected`, with `disk.Async` if they are on disk; "+
		"where all are killed, at `Stable` with `disk.Sync`. A state of some size is made as it is written, and "+
		"is checked as it is read. Cells have the median, the least and the most.\n\n",
		seen, gapCallers, gapThink)
	rows := [][]string{{"", "figure", "goal"}}
	for _, f := range found {
		rows = append(rows, []string{f.what, f.figures(), f.verdict()})
	}
	markdown(&b, rows)
	return writeSection(folder, "joins", b.String())
}

func (c joinCase) config() config {
	return config{Replicas: 3, Request: 100, Deadline: gapBound, Think: gapThink, Bulk: c.bulk}
}

// run lets it happen again and again to one fleet.
func (c joinCase) run(ctx context.Context, runs int, progress io.Writer) (all []comeback, err error) {
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	s, _ := findSystem(c.system)
	f, err := startFleet(ctx, s, c.config(), etcd.Addr)
	defer f.stop()
	for run := 0; run < runs && err == nil; run++ {
		var b comeback
		if b, err = f.comeBack(ctx, c, joinWarmUp); err == nil {
			all = append(all, b)
			fmt.Fprintf(progress, "%s, run %d: within %v; p99 %v, before %v; %d MiB, others %d\n", c.name, run+1,
				b.Within, b.Meanwhile, b.Before, b.Joiner>>20, b.Others>>20)
		}
	}
	return all, err
}

// comeBack kills servers under load, starts them again, and waits until all are as they were.
func (f *fleet) comeBack(ctx context.Context, c joinCase, warmUp time.Duration) (b comeback, err error) {
	load, before, err := f.burst(ctx, gapCallers, warmUp)
	if err != nil {
		return b, err
	}
	b.Before = load.P99
	leader := before.leader()
	end := f.beginGap(ctx, f.client)
	defer end()
	if err := awaitCalls(ctx, f.client); err != nil {
		return b, err
	}
	who := []int{(leader + 1) % len(f.servers)}
	if c.primary {
		who[0] = leader
	}
	for n := 2; c.all && n <= len(f.servers); n++ {
		who = append(who, (leader+n)%len(f.servers))
	}
	for _, i := range who {
		f.servers[i].Kill()
	}
	for _, i := range who {
		<-f.servers[i].Done
	}
	first := who
	if c.alone {
		first = who[:1]
	}
	if err := f.restart(first); err != nil {
		return b, err
	}
	at := time.Now()
	if !c.all {
		if _, err := f.await(ctx, func(v view) error {
			return errors.Join(v.whole(), complain(!v[who[0]].Standing.Ready, "it isn't ready"))
		}); err != nil {
			return b, err
		}
		b.Within = time.Since(at)
		at = time.Now()
	}
	if _, err := f.client.ask(ctx, command{Do: doMark, At: at}, askTimeout); err != nil {
		return b, err
	}
	e := end()
	switch {
	case e.err != nil:
		return b, e.err
	case !e.Gap.Ended:
		return b, fmt.Errorf("calls haven't gone on: %+v", *e.Gap)
	case c.all:
		b.Within = e.Gap.First
	default:
		b.Meanwhile = e.Gap.Before
	}
	if err := f.restart(who[len(first):]); err != nil {
		return b, err
	}
	if err := f.judge(ctx, kind{}, leader, at, &trial{Gap: *e.Gap}); err != nil {
		return b, err
	}
	peaks := make([]uint64, len(f.servers))
	err = f.eachServer(ctx, command{Do: doPeak}, askTimeout, func(i int, e event) { peaks[i] = e.Memory })
	b.Joiner, peaks[who[0]] = peaks[who[0]], 0
	b.Others = slices.Max(peaks)
	return b, err
}

// restart starts servers that have ended.
func (f *fleet) restart(who []int) error {
	for _, i := range who {
		p, err := f.startServer(i)
		if err != nil {
			return err
		}
		f.servers[i] = p
	}
	return nil
}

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

	"gonum.org/v1/plot/plotter"

	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// failoverConfig holds the flags of the failover subcommand.
type failoverConfig struct {
	dir             string
	runs, peerRuns  int
	levels, systems []string
}

const (
	fewSessions  = 4
	manySessions = 1000
	// Per-attempt timeouts of a Raft system's client. The default matches Understudy's heartbeat
	// timeout, and the tight one matches the tight election timeout.
	attemptTimeout      = 500 * time.Millisecond
	tightAttemptTimeout = tightElection

	maxFailedTrials = 3 // per case
)

var (
	killed             = fault{name: "kill -9", sessions: fewSessions}
	stopped            = fault{name: "SIGSTOP", stop: true, sessions: fewSessions}
	killedManySessions = fault{name: fmt.Sprintf("kill -9, %d sessions", manySessions), sessions: manySessions}
	killedWithClient   = fault{name: "kill -9, with a client", killClient: true, sessions: fewSessions}
)

// failoverCase is a series of trials of one fault against one system.
type failoverCase struct {
	fault
	system string
	tight  bool
	runs   int

	trials []trial
	notes  []string
}

func (c *failoverCase) label() string {
	if c.tight {
		return c.system + ", tight"
	}
	return c.system
}

// cases returns the cases in table order.
func (cfg failoverConfig) cases() (all []*failoverCase) {
	for _, k := range []fault{killed, stopped, killedManySessions, killedWithClient} {
		for _, level := range cfg.levels {
			all = append(all, &failoverCase{fault: k, system: level, runs: cfg.runs})
		}
		if k != killed && k != stopped {
			continue
		}
		for _, s := range cfg.systems {
			for _, tight := range []bool{false, true} {
				all = append(all, &failoverCase{fault: k, system: s, tight: tight, runs: cfg.peerRuns})
			}
		}
	}
	return all
}

// failoverMain runs the failover subcommand and writes its section of RESULTS.md and its plots.
func failoverMain(args []string, errOut io.Writer) error {
	cfg := failoverConfig{}
	levels := "reflected,stable"
	peers := "hashicorp,etcdraft,dragonboat,etcd"
	only := ""
	err := parse("failover", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&cfg.dir, "folder", ".", "output `directory` for "+resultsFile+" and "+plotsDir)
		f.IntVar(&cfg.runs, "runs", 30, "trials per fault for Understudy")
		f.IntVar(&cfg.peerRuns, "peer-runs", 30, "trials per fault and timing for each Raft system; 0 skips them")
		f.StringVar(&levels, "levels", levels, "comma-separated Understudy levels")
		f.StringVar(&peers, "peers", peers, "comma-separated Raft systems")
		f.StringVar(&only, "only", only, "run only the fault with this heading in RESULTS.md (default: all)")
	}, func() error {
		var levelsErr, peersErr error
		cfg.levels, levelsErr = systemNames(levels)
		cfg.systems, peersErr = systemNames(peers)
		return errors.Join(levelsErr, peersErr,
			errorIf(cfg.runs < 0 || cfg.peerRuns < 0, "-runs and -peer-runs must not be negative"))
	})
	if err != nil {
		return err
	}
	ctx, cancel := interruptible(3 * time.Hour)
	defer cancel()
	cond := observe(ctx)
	cases := slices.DeleteFunc(cfg.cases(), func(c *failoverCase) bool { return only != "" && c.fault.name != only })
	for _, c := range cases {
		if err := c.run(ctx, errOut); err != nil {
			return err
		}
	}
	cond.end(ctx)
	return writeFailovers(cfg.dir, cond, cases)
}

func (c *failoverCase) config() config {
	cfg := config{Replicas: 3, Request: 100, Deadline: gapBound, Sessions: c.sessions, Think: gapThink,
		Attempt: attemptTimeout, Tight: c.tight}
	if c.tight {
		cfg.Attempt = tightAttemptTimeout
	}
	return cfg
}

// run runs the trials with an embedded etcd.
func (c *failoverCase) run(ctx context.Context, progress io.Writer) (err error) {
	etcd, err := etcdnode.Start(ctx, etcdnode.Config{})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, etcd.Stop()) }()
	return c.runOn(ctx, etcd.Addr, progress)
}

// runOn runs the trials. After a failed trial it adds a note and replaces the fleet.
func (c *failoverCase) runOn(ctx context.Context, etcd string, progress io.Writer) error {
	s, _ := findSystem(c.system)
	var f *fleet
	end := func() {
		if f != nil {
			f.stop()
			f = nil
		}
	}
	defer func() { end() }()
	for run := range c.runs {
		var t trial
		var err error
		if f == nil {
			f, err = startFleet(ctx, s, c.config(), etcd)
		}
		if err == nil {
			t, err = f.trial(ctx, c.fault)
		}
		switch {
		case ctx.Err() != nil:
			return context.Cause(ctx)
		case err != nil:
			c.notes = append(c.notes, fmt.Sprintf("%s, %s, run %d: %.400v", c.name, c.label(), run+1, err))
			fmt.Fprintln(progress, c.notes[len(c.notes)-1])
		default:
			c.trials = append(c.trials, t)
			fmt.Fprintf(progress,
				"%s, %s, run %d: slowest call %v; first reply after %v (detection %v, election %v, takeover %v, "+
					"reply %v); failed %d, duplicates %d\n", c.name, c.label(), run+1,
				t.Gap.Slowest, t.Gap.FirstReply, t.Detection, t.Election, t.Takeover, t.Reply, t.Gap.Failed,
				t.Duplicates)
		}
		if err != nil || s.raft && !c.stop {
			end()
		}
		if len(c.notes) >= maxFailedTrials {
			break
		}
	}
	return nil
}

func writeFailovers(dir string, cond *conditions, cases []*failoverCase) error {
	var b strings.Builder
	fmt.Fprintf(&b, "## Failover\n\n%v\n\n", cond)
	fmt.Fprintf(&b, "%d callers pause for %v after each call. Each system has 3 servers and default timings; "+
		"\"tight\" sets the election timeout to about %v. \"Slowest call\" is the highest latency in one "+
		"failover, and \"first reply\" is the time from the fault until replies resume. The servers' "+
		"states are compared after each failover. The client of a Raft system tries the next server if "+
		"the current one is unreachable, is not the leader, or does not reply within %v (tight: %v). "+
		"\"Duplicates\" counts executions in excess of the successful calls.\n\n", gapCallers,
		gapThink, tightElection, attemptTimeout, tightAttemptTimeout)
	for _, k := range []fault{killed, stopped, killedManySessions, killedWithClient} {
		if matching := casesOf(cases, k); len(matching) > 0 {
			fmt.Fprintf(&b, "### %s\n\n", k.name)
			failoverTable(&b, matching)
			phaseTable(&b, matching)
		}
	}
	writeImage(&b, "slowest call after kill -9", "failover-kill.svg")
	writeImage(&b, "slowest call after SIGSTOP", "failover-stop.svg")
	writeImage(&b, "slowest call after each fault, Understudy only", "failover-ours.svg")
	for _, c := range cases {
		for _, n := range c.notes {
			fmt.Fprintf(&b, "- %s\n", strings.ReplaceAll(n, "\n", " "))
		}
	}
	var ours []*failoverCase
	for _, k := range []fault{killed, killedManySessions, killedWithClient, stopped} {
		for _, c := range casesOf(cases, k) {
			if s, _ := findSystem(c.system); !s.raft {
				ours = append(ours, c)
			}
		}
	}
	return errors.Join(
		writeSection(dir, "failover", b.String()),
		distribution(killed.name, casesOf(cases, killed), (*failoverCase).label).write(dir, "failover-kill.svg"),
		distribution(stopped.name, casesOf(cases, stopped), (*failoverCase).label).write(dir, "failover-stop.svg"),
		distribution("Understudy", ours, func(c *failoverCase) string {
			return c.label() + ": " + c.name
		}).write(dir, "failover-ours.svg"))
}

func casesOf(cases []*failoverCase, k fault) (matching []*failoverCase) {
	for _, c := range cases {
		if c.fault == k && len(c.trials)+len(c.notes) > 0 {
			matching = append(matching, c)
		}
	}
	return matching
}

// sorted extracts one duration from each trial and sorts the results.
func (c *failoverCase) sorted(of func(trial) time.Duration) (all []time.Duration) {
	for _, t := range c.trials {
		all = append(all, of(t))
	}
	slices.Sort(all)
	return all
}

func slowestCall(t trial) time.Duration { return t.Gap.Slowest }

func failoverTable(b *strings.Builder, cases []*failoverCase) {
	rows := [][]string{{"ms", "runs", "slowest call: p50", "p90", "p99", "max", "first reply: p50", "max",
		"failed calls", "duplicates"}}
	for _, c := range cases {
		slowest := c.sorted(slowestCall)
		first := c.sorted(func(t trial) time.Duration { return t.Gap.FirstReply })
		failed := 0
		duplicates := int64(0)
		for _, t := range c.trials {
			failed += t.Gap.Failed
			duplicates += t.Duplicates
		}
		duplicatesCell := fmt.Sprint(duplicates)
		if c.killClient {
			duplicatesCell = "" // unknown, because the killed client's calls were not counted
		}
		rows = append(rows, []string{c.label(), fmt.Sprint(len(c.trials)), milliseconds(quantile(slowest, 0.5)),
			milliseconds(quantile(slowest, 0.9)), milliseconds(quantile(slowest, 0.99)),
			milliseconds(quantile(slowest, 1)), milliseconds(quantile(first, 0.5)), milliseconds(quantile(first,
				1)), fmt.Sprint(failed), duplicatesCell})
	}
	writeTable(b, rows)
}

// phaseTable writes the duration of each failover phase, for the systems that report phases.
func phaseTable(b *strings.Builder, cases []*failoverCase) {
	rows := [][]string{{"ms: p50 (max)", "detection", "election", "takeover", "until the first reply"}}
	for _, c := range cases {
		row := []string{c.label()}
		for _, part := range []func(trial) time.Duration{
			func(t trial) time.Duration { return t.Detection }, func(t trial) time.Duration { return t.Election },
			func(t trial) time.Duration { return t.Takeover }, func(t trial) time.Duration { return t.Reply },
		} {
			all := c.sorted(part)
			row = append(row, fmt.Sprintf("%s (%s)", milliseconds(quantile(all, 0.5)), milliseconds(quantile(all, 1))))
		}
		if slices.ContainsFunc(c.trials, func(t trial) bool { return t.Takeover > 0 }) {
			rows = append(rows, row)
		}
	}
	if len(rows) > 1 {
		writeTable(b, rows)
	}
}

func milliseconds(d time.Duration) string {
	return fmt.Sprintf("%.1f", float64(d)/float64(time.Millisecond))
}

// distribution plots, for each case, the cumulative distribution of the slowest call per failover.
func distribution(label string, cases []*failoverCase, name func(*failoverCase) string) chart {
	ch := chart{title: "slowest call per failover: " + label, x: "ms", y: "fraction of failovers", logX: true,
		steps: true}
	for _, c := range cases {
		l := line{name: name(c)}
		all := c.sorted(slowestCall)
		for i, d := range all {
			ms := max(float64(d)/float64(time.Millisecond), 0.1) // a logarithmic axis cannot show 0
			if i == 0 {
				l.points = append(l.points, plotter.XY{X: ms})
			}
			l.points = append(l.points, plotter.XY{X: ms, Y: float64(i+1) / float64(len(all))})
		}
		ch.lines = append(ch.lines, l)
	}
	return ch
}

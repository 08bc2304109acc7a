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

	"gonum.org/v1/plot/plotter"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/internal/stats"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/report"
	"github.com/understudy-rpc/understudy/bench/system"
	"github.com/understudy-rpc/understudy/test/harness/etcdnode"
)

// failoverConfig holds the flags of the failover benchmark.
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
	tightAttemptTimeout = system.TightElection

	maxFailedTrials = 3 // per case
)

var (
	killed             = fleet.Fault{Name: "kill -9", Sessions: fewSessions}
	stopped            = fleet.Fault{Name: "SIGSTOP", Stop: true, Sessions: fewSessions}
	killedManySessions = fleet.Fault{Name: fmt.Sprintf("kill -9, %d sessions", manySessions), Sessions: manySessions}
	killedWithClient   = fleet.Fault{Name: "kill -9, with a client", KillClient: true, Sessions: fewSessions}
)

// failoverCase is a series of trials of one fault against one system.
type failoverCase struct {
	fleet.Fault
	system  string
	tight   bool
	runs    int
	program string // executable of the processes; empty for this one

	trials []fleet.Trial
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
	for _, k := range []fleet.Fault{killed, stopped, killedManySessions, killedWithClient} {
		for _, level := range cfg.levels {
			all = append(all, &failoverCase{Fault: k, system: level, runs: cfg.runs})
		}
		if k != killed && k != stopped {
			continue
		}
		for _, s := range cfg.systems {
			for _, tight := range []bool{false, true} {
				all = append(all, &failoverCase{Fault: k, system: s, tight: tight, runs: cfg.peerRuns})
			}
		}
	}
	return all
}

// Failover runs the measurements and writes its section of RESULTS.md and its plots.
func Failover(args []string, _, errOut io.Writer) error {
	cfg := failoverConfig{}
	levels := "reflected,stable"
	peers := "hashicorp,etcdraft,dragonboat,etcd"
	only := ""
	err := cli.Parse("failover", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&cfg.dir, "folder", ".", "output `directory` for "+report.ResultsFile+" and "+report.PlotsDir)
		f.IntVar(&cfg.runs, "runs", 30, "trials per fault for Understudy")
		f.IntVar(&cfg.peerRuns, "peer-runs", 30, "trials per fault and timing for each Raft system; 0 skips them")
		f.StringVar(&levels, "levels", levels, "comma-separated Understudy levels")
		f.StringVar(&peers, "peers", peers, "comma-separated Raft systems")
		f.StringVar(&only, "only", only, "run only the fault with this heading in RESULTS.md (default: all)")
	}, func() error {
		var levelsErr, peersErr error
		cfg.levels, levelsErr = system.ParseNames(levels)
		cfg.systems, peersErr = system.ParseNames(peers)
		return errors.Join(levelsErr, peersErr,
			cli.ErrorIf(cfg.runs < 0 || cfg.peerRuns < 0, "-runs and -peer-runs must not be negative"))
	})
	if err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(3 * time.Hour)
	defer cancel()
	cond := meter.Observe(ctx)
	cases := slices.DeleteFunc(cfg.cases(), func(c *failoverCase) bool { return only != "" && c.Fault.Name != only })
	for _, c := range cases {
		if err := c.run(ctx, errOut); err != nil {
			return err
		}
	}
	cond.End(ctx)
	return writeFailovers(cfg.dir, cond, cases)
}

func (c *failoverCase) config() fleet.Config {
	cfg := fleet.Config{Replicas: 3, Request: 100, Deadline: fleet.GapBound, Sessions: c.Sessions,
		Think:   fleet.GapThink,
		Attempt: attemptTimeout, Tight: c.tight, Program: c.program}
	if c.tight {
		cfg.Attempt = tightAttemptTimeout
	}
	return cfg
}

// measurePause kills the primary of a new group, and returns the slowest call in milliseconds. It
// returns an error if a call fails. An empty program means the current executable.
func measurePause(ctx context.Context, name, program string, progress io.Writer) (float64, error) {
	c := &failoverCase{Fault: killed, system: name, runs: 1, program: program}
	if err := c.run(ctx, progress); err != nil {
		return 0, err
	}

	pauses, err := c.pauses()
	if err != nil {
		return 0, err
	}
	return pauses[0], nil
}

// pauses returns the slowest call of each trial in milliseconds. It returns an error if a trial or
// a call has failed, because the remaining ones would understate the pause.
func (c *failoverCase) pauses() ([]float64, error) {
	if len(c.notes) > 0 {
		return nil, errors.New(strings.Join(c.notes, "\n"))
	}

	var pauses []float64
	for _, t := range c.trials {
		if t.Gap.Failed > 0 {
			return nil, fmt.Errorf("%s, %s: %d calls failed", c.Name, c.label(), t.Gap.Failed)
		}
		pauses = append(pauses, 1000*t.Gap.Slowest.Seconds())
	}
	return pauses, nil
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
	s, _ := system.Find(c.system)
	var f *fleet.Fleet
	end := func() {
		if f != nil {
			f.Stop()
			f = nil
		}
	}
	defer func() { end() }()
	for run := range c.runs {
		var t fleet.Trial
		var err error
		if f == nil {
			f, err = fleet.Start(ctx, s, c.config(), etcd)
		}
		if err == nil {
			t, err = f.Trial(ctx, c.Fault)
		}
		switch {
		case ctx.Err() != nil:
			return context.Cause(ctx)
		case err != nil:
			c.notes = append(c.notes, fmt.Sprintf("%s, %s, run %d: %.400v", c.Name, c.label(), run+1, err))
			fmt.Fprintln(progress, c.notes[len(c.notes)-1])
		default:
			c.trials = append(c.trials, t)
			fmt.Fprintf(progress,
				"%s, %s, run %d: slowest call %v; first reply after %v (detection %v, election %v, takeover %v, "+
					"reply %v); failed %d, duplicates %d\n", c.Name, c.label(), run+1,
				t.Gap.Slowest, t.Gap.FirstReply, t.Detection, t.Election, t.Takeover, t.Reply, t.Gap.Failed,
				t.Duplicates)
		}
		if err != nil || s.Raft && !c.Stop {
			end()
		}
		if len(c.notes) >= maxFailedTrials {
			break
		}
	}
	return nil
}

func writeFailovers(dir string, cond *meter.Conditions, cases []*failoverCase) error {
	var b strings.Builder
	fmt.Fprintf(&b, "## Failover\n\n%v\n\n", cond)
	fmt.Fprintf(&b, "%d callers pause for %v after each call. Each system has 3 servers and default timings; "+
		"\"tight\" sets the election timeout to about %v. \"Slowest call\" is the highest latency in one "+
		"failover, and \"first reply\" is the time from the fault until replies resume. The servers' "+
		"states are compared after each failover. The client of a Raft system tries the next server if "+
		"the current one is unreachable, is not the leader, or does not reply within %v (tight: %v). "+
		"\"Duplicates\" counts executions in excess of the successful calls.\n\n", fleet.GapCallers,
		fleet.GapThink, system.TightElection, attemptTimeout, tightAttemptTimeout)
	for _, k := range []fleet.Fault{killed, stopped, killedManySessions, killedWithClient} {
		if matching := casesOf(cases, k); len(matching) > 0 {
			fmt.Fprintf(&b, "### %s\n\n", k.Name)
			failoverTable(&b, matching)
			phaseTable(&b, matching)
		}
	}
	report.WriteImage(&b, "slowest call after kill -9", "failover-kill.svg")
	report.WriteImage(&b, "slowest call after SIGSTOP", "failover-stop.svg")
	report.WriteImage(&b, "slowest call after each fault, Understudy only", "failover-ours.svg")
	for _, c := range cases {
		for _, n := range c.notes {
			fmt.Fprintf(&b, "- %s\n", strings.ReplaceAll(n, "\n", " "))
		}
	}
	var ours []*failoverCase
	for _, k := range []fleet.Fault{killed, killedManySessions, killedWithClient, stopped} {
		for _, c := range casesOf(cases, k) {
			if s, _ := system.Find(c.system); !s.Raft {
				ours = append(ours, c)
			}
		}
	}
	return errors.Join(
		report.WriteSection(dir, "failover", b.String()),
		distribution(killed.Name, casesOf(cases, killed), (*failoverCase).label).Write(dir, "failover-kill.svg"),
		distribution(stopped.Name, casesOf(cases, stopped), (*failoverCase).label).Write(dir, "failover-stop.svg"),
		distribution("Understudy", ours, func(c *failoverCase) string {
			return c.label() + ": " + c.Name
		}).Write(dir, "failover-ours.svg"))
}

func casesOf(cases []*failoverCase, k fleet.Fault) (matching []*failoverCase) {
	for _, c := range cases {
		if c.Fault == k && len(c.trials)+len(c.notes) > 0 {
			matching = append(matching, c)
		}
	}
	return matching
}

// sorted extracts one duration from each trial and sorts the results.
func (c *failoverCase) sorted(of func(fleet.Trial) time.Duration) (all []time.Duration) {
	for _, t := range c.trials {
		all = append(all, of(t))
	}
	slices.Sort(all)
	return all
}

func slowestCall(t fleet.Trial) time.Duration { return t.Gap.Slowest }

func failoverTable(b *strings.Builder, cases []*failoverCase) {
	rows := [][]string{{"ms", "runs", "slowest call: p50", "p90", "p99", "max", "first reply: p50", "max",
		"failed calls", "duplicates"}}
	for _, c := range cases {
		slowest := c.sorted(slowestCall)
		first := c.sorted(func(t fleet.Trial) time.Duration { return t.Gap.FirstReply })
		failed := 0
		duplicates := int64(0)
		for _, t := range c.trials {
			failed += t.Gap.Failed
			duplicates += t.Duplicates
		}
		duplicatesCell := fmt.Sprint(duplicates)
		if c.KillClient {
			duplicatesCell = "" // unknown, because the killed client's calls were not counted
		}
		rows = append(rows, []string{c.label(), fmt.Sprint(len(c.trials)),
			quantileCell(slowest, 0.5), quantileCell(slowest, 0.9), quantileCell(slowest, 0.99), quantileCell(slowest,
				1),
			quantileCell(first, 0.5), quantileCell(first, 1), fmt.Sprint(failed), duplicatesCell})
	}
	report.WriteTable(b, rows)
}

// quantileCell formats a quantile in milliseconds.
func quantileCell(sorted []time.Duration, q float64) string {
	return report.Milliseconds(stats.Quantile(sorted, q))
}

// phaseTable writes the duration of each failover phase, for the systems that report phases.
func phaseTable(b *strings.Builder, cases []*failoverCase) {
	rows := [][]string{{"ms: p50 (max)", "detection", "election", "takeover", "until the first reply"}}
	for _, c := range cases {
		row := []string{c.label()}
		for _, part := range []func(fleet.Trial) time.Duration{
			func(t fleet.Trial) time.Duration { return t.Detection },
			func(t fleet.Trial) time.Duration { return t.Election },
			func(t fleet.Trial) time.Duration { return t.Takeover },
			func(t fleet.Trial) time.Duration { return t.Reply },
		} {
			all := c.sorted(part)
			row = append(row, fmt.Sprintf("%s (%s)", quantileCell(all, 0.5), quantileCell(all, 1)))
		}
		if slices.ContainsFunc(c.trials, func(t fleet.Trial) bool { return t.Takeover > 0 }) {
			rows = append(rows, row)
		}
	}
	if len(rows) > 1 {
		report.WriteTable(b, rows)
	}
}

// distribution plots, for each case, the cumulative distribution of the slowest call per failover.
func distribution(label string, cases []*failoverCase, name func(*failoverCase) string) report.Chart {
	ch := report.Chart{Title: "slowest call per failover: " + label, X: "ms", Y: "fraction of failovers", LogX: true,
		Steps: true}
	for _, c := range cases {
		l := report.Line{Name: name(c)}
		all := c.sorted(slowestCall)
		for i, d := range all {
			ms := max(float64(d)/float64(time.Millisecond), 0.1) // a logarithmic axis cannot show 0
			if i == 0 {
				l.Points = append(l.Points, plotter.XY{X: ms})
			}
			l.Points = append(l.Points, plotter.XY{X: ms, Y: float64(i+1) / float64(len(all))})
		}
		ch.Lines = append(ch.Lines, l)
	}
	return ch
}

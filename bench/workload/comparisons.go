package workload

import (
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
	"github.com/understudy-rpc/understudy/bench/report"
	"github.com/understudy-rpc/understudy/bench/system"
)

// comparison compares several systems. It has its own name and section of RESULTS.md.
type comparison struct {
	name, title string
	text        string   // optional introduction
	systems     []string // default for -systems
	baselines   []baseline
	phases      []phase
	bound       time.Duration // time budget for all phases
	disks       bool          // also report the disk's sync latency
}

// baseline is a system that the others are compared with, in addition to plain gRPC.
type baseline struct{ name, text string }

// comparisonConfig holds a comparison and its flags.
type comparisonConfig struct {
	comparison
	dir    string
	window time.Duration
	delay  time.Duration
}

// phase is one configuration within a comparison. It gets a fraction of the time budget.
type phase struct {
	title    string
	callers  []int
	delayed  bool
	turn     time.Duration
	fraction float64
}

// Passive compares passive with semi-active backups.
func Passive(args []string, _, errOut io.Writer) error {
	return runComparison(passiveComparison, args, errOut)
}

var passiveComparison = comparison{
	name: "passive", title: "Passive backups", systems: []string{"reflected", "passive"},
	baselines: []baseline{{"reflected", "reflected"}},
	bound:     2 * time.Minute,
	phases: []phase{
		{title: "Default handler", callers: []int{16, 64}, fraction: 0.6},
		{title: "Handler that takes 50 µs", callers: []int{16}, turn: 50 * time.Microsecond,
			fraction: 0.4},
	},
}

// Nested compares nested calls with two Raft groups.
func Nested(args []string, _, errOut io.Writer) error {
	return runComparison(nestedComparison, args, errOut)
}

var nestedComparison = comparison{
	name: "nested", title: "Nested calls",
	text: "Every system except `plain` runs two chained services. `nested-plain` has one server per " +
		"service; the others have two groups of three servers that share processes. With hashicorp/raft, " +
		"the first group's leader commits the request before calling the second group, and commits the " +
		"result before replying.",
	systems:   []string{"nested-plain", "nested", "nested-stable", "nested-hashicorp"},
	baselines: []baseline{{"nested-hashicorp", "two hashicorp/raft groups"}},
	bound:     3 * time.Minute,
	phases: []phase{
		{title: "Three replicas", callers: []int{1, 16}, fraction: 0.6},
		{title: "Three replicas, with a delay", callers: []int{1}, delayed: true, fraction: 0.4},
	},
}

// Disks compares the systems that write to disk.
func Disks(args []string, _, errOut io.Writer) error {
	return runComparison(disksComparison, args, errOut)
}

var disksComparison = comparison{
	name: "disks", title: "On disk", disks: true,
	text: "All servers use the same file system. `reflected` and `stable` run in memory. `async` is " +
		"`reflected` with `disk.Async` journals, and `sync` is `stable` with `disk.Sync` journals.",
	systems:   []string{"reflected", "async", "stable", "sync", "hashicorp-disk", "etcd-disk"},
	baselines: []baseline{{"hashicorp-disk", "hashicorp/raft"}, {"etcd-disk", "etcd"}},
	bound:     4 * time.Minute,
	phases: []phase{
		{title: "Three replicas", callers: []int{1, 64}, fraction: 0.7},
		{title: "Three replicas, with a delay", callers: []int{1}, delayed: true, fraction: 0.3},
	},
}

// maxRounds is high enough that the time budget ends a phase first.
const maxRounds = 1000

// runComparison runs c and writes its section of RESULTS.md.
func runComparison(c comparison, args []string, errOut io.Writer) error {
	cfg := comparisonConfig{comparison: c}
	systems := strings.Join(c.systems, ",")
	err := cli.Parse(c.name, args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&cfg.dir, "folder", ".", "output `directory` for "+report.ResultsFile)
		f.DurationVar(&cfg.bound, "bound", c.bound, "time budget for all windows")
		f.DurationVar(&cfg.window, "window", 400*time.Millisecond, "duration of one measurement window")
		f.DurationVar(&cfg.delay, "delay", time.Millisecond, "for phases with a delay: "+cli.DelayUsage)
		f.StringVar(&systems, "systems", systems, "comma-separated systems to measure")
	}, func() error {
		var err error
		cfg.systems, err = system.ParseNames(systems)
		return errors.Join(err,
			cli.ErrorIf(cfg.bound <= 0 || cfg.window <= 0 || cfg.delay <= 0,
				"-bound, -window and -delay must be positive"))
	})
	if err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(2*cfg.bound + time.Duration(len(cfg.phases))*2*time.Minute)
	defer cancel()
	cond := meter.Observe(ctx)
	if c.disks {
		latency, err := meter.MeasureSyncLatency()
		if err != nil {
			return err
		}
		cfg.text += fmt.Sprintf(" Before the run, appending and syncing 4 KiB took a median of %.0f µs.",
			stats.Microseconds(latency))
	}
	var reports []*measure.Result
	for _, p := range cfg.phases {
		fmt.Fprintf(errOut, "%s\n", p.title)
		r, err := measure.Run(ctx, p.plan(cfg), errOut)
		if err != nil {
			return err
		}
		reports = append(reports, r)
	}
	cond.End(ctx)
	return cfg.write(cond, reports)
}

func (p phase) plan(cfg comparisonConfig) measure.Plan {
	c := measure.Plan{
		Config:  fleet.DefaultConfig(),
		Systems: cfg.systems, Callers: p.callers, Rounds: maxRounds,
		Bound:  time.Duration(p.fraction * float64(cfg.bound)),
		Window: cfg.window, WarmUp: cfg.window / 5,
	}
	c.Turn = p.turn
	if p.delayed {
		c.Delay = cfg.delay
	}
	return c
}

func (cfg comparisonConfig) write(cond *meter.Conditions, reports []*measure.Result) error {
	var b strings.Builder
	fmt.Fprintf(&b, "## %s\n\n%v\n\n", cfg.title, cond)
	fmt.Fprintf(&b, "Each round measures every system for %v, between two windows of plain gRPC. A cell shows "+
		"the median value, then × the median ratio to plain gRPC (minimum-maximum). Rows labeled × %s "+
		"show the median ratio to that system within a round. CPU time covers all processes and includes "+
		"the kernel.\n\n", cfg.window, cfg.baselines[0].text)
	if cfg.text != "" {
		fmt.Fprintf(&b, "%s\n\n", cfg.text)
	}
	for i, r := range reports {
		fmt.Fprintf(&b, "### %s\n\n%d replicas, requests of %d bytes; %s%d rounds, %d windows discarded.\n\n",
			cfg.phases[i].title, r.Config.Replicas, r.Config.Request,
			r.Config.DelayText(), r.NumRounds(), r.Disturbed)
		for _, n := range r.Notes {
			fmt.Fprintf(&b, "- %s\n", strings.ReplaceAll(n, "\n", " "))
		}
		if len(r.Notes) > 0 {
			b.WriteString("\n")
		}
		if r.Config.Delay > 0 {
			delayLine(&b, r, reports[0])
		}
		for _, callers := range r.Config.Callers {
			markdownTable(&b, r, callers, cfg.baselines)
		}
	}
	return report.WriteSection(cfg.dir, cfg.name, b.String())
}

// delayLine reports plain gRPC's added latency, as a sanity check of the injected delay.
func delayLine(b *strings.Builder, r *measure.Result, undelayed *measure.Result) {
	m := measure.FindMetric("p50")
	for _, callers := range r.Config.Callers {
		fmt.Fprintf(b, "Plain gRPC's p50 at %s is %s µs with the delay and %s µs without: %.0f µs more, for an "+
			"added round-trip time of %.0f µs.\n\n", report.Callers(callers),
			report.Number(r.Plain(m, callers)), report.Number(undelayed.Plain(m, callers)),
			r.Plain(m, callers)-undelayed.Plain(m, callers), stats.Microseconds(2*r.Config.Delay))
	}
}

// tableMetrics lists the table rows. If compared is set, ratios to the baselines follow the row.
var tableMetrics = []struct {
	name     string
	compared bool
}{
	{"cpu", true}, {"cpu_client", false}, {"cpu_primary", false}, {"cpu_backups", false}, {"p50", true}, {"p99", true},
	{measure.CallRate.Name, true},
	{"allocs_client", false}, {"allocs_primary", false}, {"bytes_primary", false}, {"bytes_backups", false},
	{"bytes_servers", false},
}

func markdownTable(b *strings.Builder, r *measure.Result, callers int, baselines []baseline) {
	rows := [][]string{append([]string{report.Callers(callers), "plain"}, r.Config.Systems...)}
	for _, pm := range tableMetrics {
		m := measure.FindMetric(pm.name)
		row := []string{strings.Replace(m.Text, "  ", "– ", 1), report.Number(r.Plain(m, callers))}
		for _, s := range r.Config.Systems {
			f := measure.FigureOf(m, r.RoundsFor(s, callers))
			cell := report.Number(f.Value)
			if f.Ratio > 0 {
				cell += fmt.Sprintf(" × %.2f (%.2f-%.2f)", f.Ratio, f.Min, f.Max)
			}
			row = append(row, cell)
		}
		rows = append(rows, row)
		for _, other := range baselines {
			if !pm.compared || !slices.Contains(r.Config.Systems, other.name) {
				continue
			}
			ratios := []string{"× " + other.text, ""}
			for _, s := range r.Config.Systems {
				ratios = append(ratios,
					report.Number(measure.RelativeRatio(m, r.RoundsFor(s, callers), r.RoundsFor(other.name, callers))))
			}
			rows = append(rows, ratios)
		}
	}
	report.WriteTable(b, rows)
}

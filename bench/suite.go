package main

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"gonum.org/v1/plot/plotter"
)

// suite is a comparison of systems with its own subcommand and section of RESULTS.md.
type suite struct {
	name, title string
	text        string   // optional introduction
	systems     []string // default for -systems
	baselines   []baseline
	phases      []phase
	plots       bool
	disks       bool // also report the disk's sync latency
}

// baseline is a system that the others are compared with, in addition to plain gRPC.
type baseline struct{ name, text string }

// suiteConfig holds a suite and the flags of its subcommand.
type suiteConfig struct {
	suite
	dir    string
	bound  time.Duration
	window time.Duration
	delay  time.Duration
}

// phase is one configuration within a suite. It gets a fraction of the suite's time budget.
type phase struct {
	title    string
	callers  []int
	replicas int
	delayed  bool
	turn     time.Duration
	fraction float64
}

var suites = []suite{
	{
		name: "peers", title: "Comparison with Raft systems", systems: inMemory(), plots: true,
		baselines: []baseline{{"hashicorp", "hashicorp/raft"}},
		phases: []phase{
			{title: "Three replicas", callers: []int{1, 16, 64, 256}, replicas: 3, fraction: 0.5},
			{title: "Three replicas, with a delay", callers: []int{1, 64}, replicas: 3, delayed: true, fraction: 0.2},
			{title: "Two replicas", callers: []int{16}, replicas: 2, fraction: 0.1},
			{title: "Three replicas, repeated", callers: []int{16}, replicas: 3, fraction: 0.1},
			{title: "Five replicas", callers: []int{16}, replicas: 5, fraction: 0.1},
		},
	},
	{
		name: "passive", title: "Passive backups", systems: []string{"reflected", "passive"},
		baselines: []baseline{{"reflected", "reflected"}},
		phases: []phase{
			{title: "Default handler", callers: []int{16, 64}, replicas: 3, fraction: 0.6},
			{title: "Handler that takes 50 µs", callers: []int{16}, replicas: 3, turn: 50 * time.Microsecond,
				fraction: 0.4},
		},
	},
	{
		name: "nested", title: "Nested calls",
		text: "Every system except `plain` runs two chained services. `nested-plain` has one server per " +
			"service; the others have two groups of three servers that share processes. With hashicorp/raft, " +
			"the first group's leader commits the request before calling the second group, and commits the " +
			"result before replying.",
		systems:   []string{"nested-plain", "nested", "nested-stable", "nested-hashicorp"},
		baselines: []baseline{{"nested-hashicorp", "two hashicorp/raft groups"}},
		phases: []phase{
			{title: "Three replicas", callers: []int{1, 16}, replicas: 3, fraction: 0.6},
			{title: "Three replicas, with a delay", callers: []int{1}, replicas: 3, delayed: true, fraction: 0.4},
		},
	},
	{
		name: "disks", title: "On disk", disks: true,
		text: "All servers use the same file system. `reflected` and `stable` run in memory. `async` is " +
			"`reflected` with `disk.Async` journals, and `sync` is `stable` with `disk.Sync` journals.",
		systems:   []string{"reflected", "async", "stable", "sync", "hashicorp-disk", "etcd-disk"},
		baselines: []baseline{{"hashicorp-disk", "hashicorp/raft"}, {"etcd-disk", "etcd"}},
		phases: []phase{
			{title: "Three replicas", callers: []int{1, 64}, replicas: 3, fraction: 0.7},
			{title: "Three replicas, with a delay", callers: []int{1}, replicas: 3, delayed: true, fraction: 0.3},
		},
	},
}

// inMemory returns all systems but the plain, passive, nested, keyed, stock and on-disk ones.
func inMemory() (names []string) {
	for _, s := range systems[1:] {
		if !s.passive && !s.disk && !s.nested && !s.stock && s.workload == (workload{}) {
			names = append(names, s.name)
		}
	}
	return names
}

// maxRounds is high enough that the time budget ends a phase first.
const maxRounds = 1000

// suiteMain runs a suite and writes its section of RESULTS.md and its plots.
func suiteMain(c suite, args []string, errOut io.Writer) error {
	cfg := suiteConfig{suite: c}
	systems := strings.Join(c.systems, ",")
	err := parse(c.name, args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&cfg.dir, "folder", ".", "output `directory` for "+resultsFile+" and "+plotsDir)
		f.DurationVar(&cfg.bound, "bound", 14*time.Minute, "time budget for all windows")
		f.DurationVar(&cfg.window, "window", 400*time.Millisecond, "duration of one measurement window")
		f.DurationVar(&cfg.delay, "delay", time.Millisecond, "for phases with a delay: "+delayUsage)
		f.StringVar(&systems, "systems", systems, "comma-separated systems to measure")
	}, func() error {
		var err error
		cfg.systems, err = systemNames(systems)
		return errors.Join(err,
			errorIf(cfg.bound <= 0 || cfg.window <= 0 || cfg.delay <= 0,
				"-bound, -window and -delay must be positive"))
	})
	if err != nil {
		return err
	}
	ctx, cancel := interruptible(2*cfg.bound + time.Duration(len(cfg.phases))*2*time.Minute)
	defer cancel()
	cond := observe(ctx)
	if c.disks {
		latency, err := measureSyncLatency()
		if err != nil {
			return err
		}
		cfg.text += fmt.Sprintf(" Before the run, appending and syncing 4 KiB took a median of %.0f µs.",
			microseconds(latency))
	}
	var reports []*report
	for _, p := range cfg.phases {
		fmt.Fprintf(errOut, "%s\n", p.title)
		r, err := measure(ctx, p.config(cfg), errOut)
		if err != nil {
			return err
		}
		reports = append(reports, r)
	}
	cond.end(ctx)
	return cfg.write(cond, reports)
}

func (p phase) config(cfg suiteConfig) config {
	c := config{
		Systems: cfg.systems, Callers: p.callers, Rounds: maxRounds,
		Bound:  time.Duration(p.fraction * float64(cfg.bound)),
		Window: cfg.window, WarmUp: cfg.window / 5, Replicas: p.replicas, Request: 100,
		Deadline: 10 * time.Second, Turn: p.turn,
	}
	if p.delayed {
		c.Delay = cfg.delay
	}
	return c
}

func (cfg suiteConfig) write(cond *conditions, reports []*report) error {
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
			r.Config.delayText(), r.rounds(), r.Disturbed)
		for _, n := range r.Notes {
			fmt.Fprintf(&b, "- %s\n", strings.ReplaceAll(n, "\n", " "))
		}
		if len(r.Notes) > 0 {
			b.WriteString("\n")
		}
		if i == 0 && cfg.plots {
			writeImage(&b, "latency against load", "latency.svg")
			writeImage(&b, "CPU per call against load", "cpu.svg")
		}
		if r.Config.Delay > 0 {
			r.delayLine(&b, reports[0])
		}
		for _, callers := range r.Config.Callers {
			r.markdownTable(&b, callers, cfg.baselines)
		}
	}
	err := writeSection(cfg.dir, cfg.name, b.String())
	if cfg.plots {
		err = errors.Join(err, reports[0].plots(cfg.dir))
	}
	return err
}

// delayLine reports plain gRPC's added latency, as a sanity check of the injected delay.
func (r *report) delayLine(b *strings.Builder, undelayed *report) {
	m := findMetric("p50")
	for _, callers := range r.Config.Callers {
		fmt.Fprintf(b, "Plain gRPC's p50 at %s is %s µs with the delay and %s µs without: %.0f µs more, for an "+
			"added round-trip time of %.0f µs.\n\n", formatCallers(callers),
			formatNumber(r.plain(m, callers)), formatNumber(undelayed.plain(m, callers)),
			r.plain(m, callers)-undelayed.plain(m, callers), microseconds(2*r.Config.Delay))
	}
}

// tableMetrics lists the table rows. If compared is set, ratios to the baselines follow the row.
var tableMetrics = []struct {
	name     string
	compared bool
}{
	{"cpu", true}, {"cpu_client", false}, {"cpu_primary", false}, {"cpu_backups", false}, {"p50", true}, {"p99", true},
	{callRate.name, true},
	{"allocs_client", false}, {"allocs_primary", false}, {"bytes_primary", false}, {"bytes_backups", false},
	{"bytes_servers", false},
}

func (r *report) markdownTable(b *strings.Builder, callers int, baselines []baseline) {
	rows := [][]string{append([]string{formatCallers(callers), "plain"}, r.Config.Systems...)}
	for _, pm := range tableMetrics {
		m := findMetric(pm.name)
		row := []string{strings.Replace(m.text, "  ", "– ", 1), formatNumber(r.plain(m, callers))}
		for _, s := range r.Config.Systems {
			f := figureOf(m, r.roundsFor(s, callers))
			cell := formatNumber(f.Value)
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
					formatNumber(relativeRatio(m, r.roundsFor(s, callers), r.roundsFor(other.name, callers))))
			}
			rows = append(rows, ratios)
		}
	}
	writeTable(b, rows)
}

func formatCallers(callers int) string {
	if callers == 1 {
		return "1 caller"
	}
	return fmt.Sprintf("%d callers", callers)
}

// plots writes charts of latency and CPU against load.
func (r *report) plots(dir string) error {
	latency := chart{title: "latency against load", x: "calls/s", y: "p50, µs", logY: true}
	cpu := chart{title: "CPU per call against load", x: "callers", y: "CPU of all processes, µs/call", logX: true,
		logY: true}
	for _, name := range append([]string{systems[0].name}, r.Config.Systems...) {
		latencies := line{name: name}
		cpus := line{name: name}
		for _, callers := range r.Config.Callers {
			of := func(m metric) float64 {
				if name == systems[0].name {
					return r.plain(m, callers)
				}
				return figureOf(m, r.roundsFor(name, callers)).Value
			}
			latencies.points = append(latencies.points, plotter.XY{X: of(callRate), Y: of(findMetric("p50"))})
			cpus.points = append(cpus.points, plotter.XY{X: float64(callers), Y: of(findMetric("cpu"))})
		}
		latency.lines, cpu.lines = append(latency.lines, latencies), append(cpu.lines, cpus)
	}
	return errors.Join(latency.write(dir, "latency.svg"), cpu.write(dir, "cpu.svg"))
}

// systemNames parses and validates a comma-separated list of systems.
func systemNames(list string) (names []string, err error) {
	names = strings.Split(list, ",")
	for _, name := range names {
		err = errors.Join(err,
			errorIf(!slices.Contains(comparedNames(), name), "unknown system %q; use one of %s", name,
				strings.Join(comparedNames(), ", ")))
	}
	return names, err
}

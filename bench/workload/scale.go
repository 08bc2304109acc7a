package workload

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/understudy-rpc/understudy/bench/fleet"
	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/measure"
	"github.com/understudy-rpc/understudy/bench/meter"
	"github.com/understudy-rpc/understudy/bench/report"
	"github.com/understudy-rpc/understudy/bench/system"
)

// scaleConfig holds the flags of the scale benchmark.
type scaleConfig struct {
	dir     string
	bound   time.Duration
	window  time.Duration
	systems []string
}

// series varies one parameter while the others stay fixed.
type series struct {
	title, unit, text string
	values            []int
	multiPrimary      bool // several groups run, so client traffic cannot be split by server role
	set               func(*fleet.Config, int)
}

const (
	scaleCallers = 16
	scaleThink   = 10 * time.Millisecond
)

// scales lists the series that the scale benchmark measures.
var scales = []series{
	{
		title: "Sessions", unit: "sessions", values: []int{1, 10, 100, 1000},
		text: fmt.Sprintf(
			"One client process opens this many connections. Its %d callers use them round-robin and pause for "+
				"%v after each call. The low call rate exposes the cost of idle sessions.",
			scaleCallers, scaleThink,
		),
		set: func(c *fleet.Config, n int) {
			c.Sessions = n
			c.Think = scaleThink
		},
	},
	{
		title: "Groups", unit: "groups", values: []int{1, 2, 4, 8}, multiPrimary: true,
		text: "Each server process hosts one replica of every group, with separate state, gRPC server and " +
			"port. Callers use the groups round-robin. Any process may be a group's primary.",
		set: func(c *fleet.Config, n int) { c.Groups = n },
	},
	{
		title: "Messages", unit: "bytes", values: []int{16, 128, 1 << 10, 16 << 10, 128 << 10, 1 << 20},
		text: "The request size varies. Replies are small.",
		set:  func(c *fleet.Config, n int) { c.Request = n },
	},
}

// Scale runs the measurements and writes its section of RESULTS.md.
func Scale(args []string, _, errOut io.Writer) error {
	cfg := scaleConfig{}
	systems := "reflected,stable,hashicorp"
	err := cli.Parse("scale", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&cfg.dir, "folder", ".", "output `directory` for "+report.ResultsFile)
		f.DurationVar(&cfg.bound, "bound", 15*time.Second, "time budget per table row")
		f.DurationVar(&cfg.window, "window", 400*time.Millisecond, "duration of one measurement window")
		f.StringVar(&systems, "systems", systems, "comma-separated systems to measure")
	}, func() error {
		var err error
		cfg.systems, err = system.ParseNames(systems)
		return errors.Join(err, cli.ErrorIf(cfg.bound <= 0 || cfg.window <= 0, "-bound and -window must be positive"))
	})
	if err != nil {
		return err
	}
	ctx, cancel := cli.Interruptible(time.Hour)
	defer cancel()
	cond := meter.Observe(ctx)
	var tables strings.Builder
	for _, s := range scales {
		var reports []*measure.Result
		for _, n := range s.values {
			fmt.Fprintf(errOut, "%d %s\n", n, s.unit)
			r, err := measure.Run(ctx, cfg.plan(s, n), errOut)
			if err != nil {
				return err
			}
			reports = append(reports, r)
		}
		s.table(&tables, reports)
	}
	cond.End(ctx)
	return report.WriteSection(cfg.dir, "scale", fmt.Sprintf("## Sessions, groups, and sizes\n\n%v\n\n%d callers "+
		"and 3 replicas. × is the median ratio (minimum-maximum) of total CPU per call to plain gRPC "+
		"with the same settings. The other columns are in bytes per call; \"headers\" is the traffic "+
		"between client and primary in excess of plain gRPC's.\n\n%s", cond,
		scaleCallers, tables.String()))
}

func (cfg scaleConfig) plan(s series, n int) measure.Plan {
	p := measure.Plan{
		Config:  fleet.DefaultConfig(),
		Systems: cfg.systems, Callers: []int{scaleCallers}, Rounds: maxRounds, Bound: cfg.bound, Window: cfg.window,
		WarmUp: cfg.window / 4,
	}
	s.set(&p.Config, n)
	return p
}

// table writes one row per parameter value.
func (s series) table(b *strings.Builder, reports []*measure.Result) {
	fmt.Fprintf(b, "### %s\n\n%s\n\n", s.title, s.text)
	heading := []string{s.unit, "plain: CPU, µs/call"}
	for _, system := range reports[0].Config.Systems {
		heading = append(heading, system+": CPU, µs/call", "headers", "to backups", "between servers")
	}
	rows := [][]string{heading}
	for i, r := range reports {
		row := []string{fmt.Sprint(s.values[i]), report.Number(r.Plain(measure.FindMetric("cpu"), scaleCallers))}
		for _, system := range r.Config.Systems {
			rounds := r.RoundsFor(system, scaleCallers)
			cpu := measure.FigureOf(measure.FindMetric("cpu"), rounds)
			primary := measure.FigureOf(measure.FindMetric("bytes_primary"), rounds)
			headers := fmt.Sprintf("%.0f", primary.Value-primary.Plain)
			backups := report.Number(measure.FigureOf(measure.FindMetric("bytes_backups"), rounds).Value)
			if s.multiPrimary {
				headers = ""
				backups = ""
			}
			row = append(row, fmt.Sprintf("%s × %.2f (%.2f-%.2f)",
				report.Number(cpu.Value), cpu.Ratio, cpu.Min, cpu.Max),
				headers, backups, report.Number(measure.FigureOf(measure.FindMetric("bytes_servers"), rounds).Value))
		}
		rows = append(rows, row)
	}
	report.WriteTable(b, rows)
	for i, r := range reports {
		for _, n := range r.Notes {
			fmt.Fprintf(b, "- %d %s: %s\n", s.values[i], s.unit, strings.ReplaceAll(n, "\n", " "))
		}
	}
	b.WriteString("\n")
}

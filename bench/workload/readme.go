package workload

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"gonum.org/v1/plot/plotter"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/report"
	"github.com/understudy-rpc/understudy/bench/system"
)

// A figureRow is a row of a table: the name of a figure, and its meaning.
type figureRow struct{ name, title string }

// pauseRows begin the README's table. Each name also exists with the prefixes raft_ and
// tight_raft_.
var pauseRows = []figureRow{
	{"kill_pause_ms", "Pause after `kill -9` of the primary (state in a Go map)"},
	{"hang_pause_ms", "The same after a hang"},
}

// readmeRows begin with the load that is closest to that of a service in production. They include
// loads at which Raft wins, so that the selection does not mislead.
var readmeRows = []figureRow{
	{"table_cpu_x_raft_800_per_s", "CPU per call at 800 calls/s"},
	{"table_fsync_cpu_x_raft_800_per_s", "The same with fsync"},
	{"table_cpu_x_raft_64", "CPU per call with 64 callers on one connection"},
	{"table_token_cpu_x_raft_64", "The same with a bearer token"},
	{"table_stock_cpu_x_raft_64", "CPU per call with 64 callers of a stock gRPC client"},
	{"table_stock_key_cpu_x_raft_64", "The same with a token and an idempotency key, which Raft lacks"},
	{"ycsb_b_fsync_x_raft", "Throughput with fsync and 95 % reads"},
	{"ycsb_a_fsync_x_raft", "Throughput with fsync and 50 % reads"},
}

// referenceRows are the figures of the reference that have no table of their own.
var referenceRows = []figureRow{
	{"fsync_cpu_x_raft_30_per_s", "CPU per call at 30 calls/s, with disks"},
	{"fsync_cpu_x_raft_800_per_s", "The same at 800 calls/s"},
	{"stock_cpu_x_raft_64", "CPU per call with 64 callers of a [stock client](../guides/stock-clients.md)"},
	{"stock_key_cpu_x_raft_64", "The same with a token and an idempotency key, which Raft lacks"},
	{"library_cpu_x_raft_64", "CPU per call with 64 callers of the bare library, with ballast and no TLS"},
	{"stable_latency_x_plain", "Median latency of the bare library at `Stable`, with 100 calls/s and 1 ms per hop"},
	{"reflected_latency_x_plain", "The same at `Reflected`"},
	{"raft_latency_x_plain", "The same with hashicorp/raft"},
	{"slow_disk_write_p99_x_raft", "p99 latency of writes with slow disks, in fake time"},
	{"slow_disk_read_p99_x_raft", "The same for reads"},
	{"distant_write_p99_ms", "p99 latency of writes in ms with one backup 30 ms away, in fake time"},
	{"quorum_distant_write_p99_ms", "The same with [quorum commit](#one-slow-replica)"},
	{"raft_distant_write_p99_ms", "The same with hashicorp/raft"},
	{"disk_bytes_per_update_byte", "Bytes that a replica writes to its disk per byte of an update"},
	{"raft_disk_bytes_per_update_byte", "The same with hashicorp/raft"},
}

const referenceIntroduction = "`make bench NAME=defaults`, at revision %s. The replicas run `server.Main` with " +
	"mutual TLS and a principal, and have\njournals where a row mentions a disk or fsync. Raft's servers have the " +
	"same TLS, tokens, stream workers and heap headroom. No process\nhas ballast. A name that contains `_x_raft` " +
	"is a ratio to hashicorp/raft, and one with `_x_plain` to a plain gRPC server.\nParentheses hold 95 %% " +
	"confidence intervals.\n\n"

// Readme writes the main README's table and plot, and a section each of the benchmark reference and
// the results file. It reads the output of Defaults from a file, or else runs that benchmark. It
// writes nothing if a figure is missing.
func Readme(args []string, out, errOut io.Writer) error {
	var dir, file string
	if err := cli.Parse("readme", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&dir, "folder", ".", "`directory` of "+report.ResultsFile+"; its parent has the main README.md")
		f.StringVar(&file, "figures", os.Getenv("FIGURES"),
			"`file` with the output of defaults, relative to the main README.md; $FIGURES sets the default")
	}, func() error { return nil }); err != nil {
		return err
	}
	output, err := readFigures(filepath.Join(dir, ".."), file, out, errOut)
	if err != nil {
		return err
	}
	all := parseFigures(output)
	readme := readmeSection(all)
	reference := referenceSection(all, revisionOf(output))
	chart := loadCurve(all)
	if err := all.checkComplete(); err != nil {
		return err
	}
	return errors.Join(chart.Write(dir, "defaults.svg"),
		report.ReplaceSection(filepath.Join(dir, report.ReadmeFile), "defaults", readme),
		report.ReplaceSection(filepath.Join(dir, report.ReferenceFile), "defaults", reference),
		report.WriteSection(dir, "defaults", "## Defaults\n\n`make bench NAME=defaults`. "+
			"See the [method](README.md#defaults).\n\n"+
			"```\n"+strings.TrimSpace(output)+"\n```"))
}

// readFigures returns the contents of file, which may be relative to root. Without a file it
// returns the output of a new run, and copies that to out.
func readFigures(root, file string, out, progress io.Writer) (string, error) {
	if file == "" {
		var output strings.Builder
		err := Defaults(nil, io.MultiWriter(out, &output), progress)
		return output.String(), err
	}
	if !filepath.IsAbs(file) {
		file = filepath.Join(root, file)
	}
	b, err := os.ReadFile(file)
	return string(b), err
}

var revisionPattern = regexp.MustCompile(`; revision ([\w.-]+)\. `)

// revisionOf returns the revision that the output of Defaults names.
func revisionOf(output string) string {
	if m := revisionPattern.FindStringSubmatch(output); m != nil {
		return m[1]
	}
	return "unknown"
}

// readmeSection rounds its figures. The reference has their intervals.
func readmeSection(all *figures) string {
	ms := func(name string) string { return fmt.Sprintf("%.0f ms", all.get(name)) }

	rows := [][]string{{"`server.Main` with mutual TLS and a keyed table", "Understudy", "hashicorp/raft"}}
	for _, r := range pauseRows {
		raft := fmt.Sprintf("%s; %s with a %d ms timeout",
			ms("raft_"+r.name), ms("tight_raft_"+r.name), system.TightElection.Milliseconds())
		rows = append(rows, []string{r.title, ms(r.name), raft})
	}

	rows = append(rows, []string{
		"Write p99 with one replica 30 ms away (simulated, no TLS)",
		fmt.Sprintf("%s; %s with quorum commit", ms("distant_write_p99_ms"), ms("quorum_distant_write_p99_ms")),
		ms("raft_distant_write_p99_ms"),
	})

	for _, r := range readmeRows {
		rows = append(rows, []string{r.title, fmt.Sprintf("× %.1f", all.get(r.name)), "× 1"})
	}

	var b strings.Builder
	report.WriteTable(&b, rows)
	b.WriteString("![CPU per call against load, for Understudy and hashicorp/raft](bench/plots/defaults.svg)\n\n")
	fmt.Fprintf(&b, "With 1 ms per network hop and no TLS, a call takes %.1f times as long as with plain gRPC. "+
		"With hashicorp/raft it takes %.1f times.\n",
		all.get("stable_latency_x_plain"), all.get("raft_latency_x_plain"))
	return b.String()
}

func referenceSection(all *figures, revision string) string {
	var b strings.Builder
	fmt.Fprintf(&b, referenceIntroduction, revision)

	tight := fmt.Sprintf("With a %d ms election timeout", system.TightElection.Milliseconds())
	rows := [][]string{{"The slowest call of a failover, in ms", "Name", "Understudy", "hashicorp/raft", tight}}
	for _, r := range pauseRows {
		rows = append(rows, []string{r.title, "`" + r.name + "`",
			all.estimate(r.name, 0), all.estimate("raft_"+r.name, 0), all.estimate("tight_raft_"+r.name, 0)})
	}
	report.WriteTable(&b, rows)

	rows = [][]string{{"With a keyed table", "Name", "Relative to hashicorp/raft"}}
	for _, r := range readmeRows {
		rows = append(rows, []string{r.title, "`" + r.name + "`", all.ratio(r.name)})
	}
	report.WriteTable(&b, rows)

	b.WriteString("In the CPU figures below, the state is a Go map, as it always is for Raft.\n\n")
	rows = [][]string{{"Load", "Name", "CPU per call", "µs per call", "Raft's"}}
	for _, l := range cpuLoads {
		name := l.name("cpu_x_raft")
		us := l.name("cpu_us")
		rows = append(rows, []string{l.title, "`" + name + "`", all.ratio(name), report.Number(all.get(us)),
			report.Number(all.get("raft_" + us))})
	}
	report.WriteTable(&b, rows)

	rows = [][]string{{"With a token of 800 bytes", "Name", "CPU per call", "Without multiplexing",
		"A new token for each call", "The same without multiplexing"}}
	for _, l := range tokenLoads {
		name := l.name("cpu_x_raft")
		row := []string{l.title, "`token_" + name + "`"}
		for _, r := range tokenRatios {
			row = append(row, all.ratio(r.prefix+name))
		}
		rows = append(rows, row)
	}
	report.WriteTable(&b, rows)

	rows = [][]string{{"Meaning", "Name", "Value"}}
	for _, r := range referenceRows {
		value := cmp.Or(all.optionalRatio(r.name), "not measured") // some need a disk, or an extra build
		rows = append(rows, []string{r.title, "`" + r.name + "`", strings.TrimPrefix(value, "× ")})
	}
	report.WriteTable(&b, rows)
	return b.String()
}

// loadCurve plots the CPU time per call at the fixed rates.
func loadCurve(all *figures) report.Chart {
	chart := report.Chart{Title: "CPU of the client and all servers, with 95 % confidence intervals",
		X: "calls per second, with Poisson arrivals", Y: "µs per call", LogX: true, FromZero: true}
	for _, s := range []struct{ prefix, title string }{{"table_", "Understudy"}, {"raft_", "hashicorp/raft"}} {
		line := report.Line{Name: s.title}
		for _, l := range cpuLoads {
			if l.load.Rate == 0 {
				continue
			}
			name := s.prefix + l.name("cpu_us")
			cpu := all.get(name)
			line.Points = append(line.Points, plotter.XY{X: l.load.Rate, Y: cpu})
			line.Errors = append(line.Errors,
				plotter.YErrors{{Low: cpu - all.get(name+"_low"), High: all.get(name+"_high") - cpu}}...)
		}
		chart.Lines = append(chart.Lines, line)
	}
	for _, point := range chart.Lines[0].Points {
		chart.XTicks = append(chart.XTicks, point.X)
	}
	return chart
}

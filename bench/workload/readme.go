package workload

import (
	"bytes"
	"errors"
	"flag"
	"fmt"
	"image/color"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/plotutil"
	"gonum.org/v1/plot/vg"
	"gonum.org/v1/plot/vg/draw"
	"gonum.org/v1/plot/vg/vgsvg"

	"github.com/understudy-rpc/understudy/bench/internal/cli"
	"github.com/understudy-rpc/understudy/bench/report"
)

// A readmeRow is a ratio to hashicorp/raft in the main README, without and with TLS.
type readmeRow struct {
	name, title    string
	higherIsBetter bool
}

var readmeRows = []readmeRow{
	{"cpu_x_raft_64", "CPU per call, 64 callers on one connection", false},
	{"cpu_x_raft_64_connections", "CPU per call, 64 connections", false},
	{"cpu_x_raft_1", "CPU per call, one caller", false},
	{"stock_cpu_x_raft_64", "CPU per call, stock client with 64 callers", false},
	{"ycsb_a_fsync_x_raft", "Throughput, YCSB A (50 % reads) with fsync", true},
	{"ycsb_b_fsync_x_raft", "Throughput, YCSB B (95 % reads) with fsync", true},
}

const (
	readmeIntroduction = "Three replicas with the default options, and `disk.Sync` journals for YCSB. All " +
		"processes share one machine.\nRun [`make bench NAME=defaults`](bench/README.md#defaults), or see " +
		"[all benchmarks](docs/reference/benchmarks.md).\n\n"
	readmeCaveat = "\nThe gain under load comes mostly from multiplexing, and for reads also from a lease. A Raft " +
		"service could adopt both.\nThe stock client's row has one RPC per call, like Raft. The protocol's own " +
		"advantage is the lower latency.\n"
)

// figures holds the values of name=value lines.
type figures map[string]float64

func parseFigures(text string) figures {
	all := figures{}
	for line := range strings.Lines(text) {
		name, value, _ := strings.Cut(strings.TrimSpace(line), "=")
		if v, err := strconv.ParseFloat(value, 64); err == nil {
			all[name] = v
		}
	}
	return all
}

// cell formats a figure as a ratio, or returns "" if it is missing.
func (all figures) cell(name string) string {
	if v, ok := all[name]; ok {
		return fmt.Sprintf("× %.2f", v)
	}
	return ""
}

// Readme writes the main README's table and plot, and a section of the results file. It reads the
// output of Defaults from a file, or else runs that benchmark.
func Readme(args []string, _, errOut io.Writer) error {
	var dir, file string
	if err := cli.Parse("readme", args, errOut, func(f *flag.FlagSet) {
		f.StringVar(&dir, "folder", ".", "`directory` of "+report.ResultsFile+"; its parent has the main README.md")
		f.StringVar(&file, "figures", os.Getenv("FIGURES"),
			"`file` with the output of defaults, relative to the main README.md; $FIGURES sets the default")
	}, func() error { return nil }); err != nil {
		return err
	}
	output, err := readFigures(filepath.Join(dir, ".."), file, errOut)
	if err != nil {
		return err
	}
	all := parseFigures(string(output))
	text, err := all.markdown()
	if err != nil {
		return err
	}
	path := filepath.Join(dir, "..", "README.md")
	readme, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	begin, end := report.SectionMarkers("defaults")
	before, rest, _ := strings.Cut(string(readme), begin)
	_, after, ok := strings.Cut(rest, end)
	if !ok {
		return fmt.Errorf("%s lacks %s and %s", path, begin, end)
	}
	return errors.Join(os.WriteFile(path, []byte(before+begin+"\n"+text+end+after), 0o644),
		all.plot(filepath.Join(dir, report.PlotsDir, "defaults.svg")),
		report.WriteSection(dir, "defaults", "## Defaults\n\n`make bench NAME=defaults`. "+
			"See the [method](README.md#defaults).\n\n"+
			"```\n"+strings.TrimSpace(string(output))+"\n```"))
}

// readFigures returns the contents of file, which may be relative to root. Without a file it
// returns the output of a new run.
func readFigures(root, file string, progress io.Writer) ([]byte, error) {
	if file == "" {
		var output bytes.Buffer
		err := Defaults(nil, &output, progress)
		return output.Bytes(), err
	}
	if !filepath.IsAbs(file) {
		file = filepath.Join(root, file)
	}
	return os.ReadFile(file)
}

func (all figures) markdown() (string, error) {
	var err error
	required := func(name string) string {
		err = errors.Join(err, cli.ErrorIf(all[name] <= 0, "the input lacks %s", name))
		return all.cell(name)
	}
	rows := [][]string{{"Relative to hashicorp/raft", "Plaintext", "TLS"}}
	for _, r := range readmeRows {
		rows = append(rows, []string{r.title, required(r.name), all.cell("tls_" + r.name)})
	}
	var b strings.Builder
	b.WriteString(readmeIntroduction)
	report.WriteTable(&b, rows)
	b.WriteString("![The table as a bar chart](bench/plots/defaults.svg)\n\n")
	fmt.Fprintf(&b, "With 1 ms per network hop, a call takes %s of plain gRPC's time at `Stable`, and %s at\n"+
		"`Reflected`. With hashicorp/raft it takes %s.\n", required("stable_latency_x_plain"),
		required("reflected_latency_x_plain"), required("raft_latency_x_plain"))
	b.WriteString(readmeCaveat)
	return b.String(), err
}

// plot saves one bar chart for the costs and one for the throughputs.
func (all figures) plot(path string) error {
	svg := vgsvg.New(report.ChartWidth, report.ChartHeight)
	canvas := draw.New(svg)
	canvas.SetColor(color.White)
	canvas.Fill(canvas.Rectangle.Path())
	var plots [][]*plot.Plot
	for _, higher := range []bool{false, true} {
		p, err := all.bars(slices.DeleteFunc(slices.Clone(readmeRows), func(r readmeRow) bool {
			return r.higherIsBetter != higher
		}))
		if err != nil {
			return err
		}
		plots = append(plots, []*plot.Plot{p})
	}
	tiles := draw.Tiles{Rows: len(plots), Cols: 1, PadY: report.ChartMargin, PadLeft: report.ChartMargin,
		PadRight: report.ChartMargin,
		PadTop:   report.ChartMargin / 2, PadBottom: report.ChartMargin / 2}
	for i, row := range plot.Align(plots, tiles, canvas) {
		plots[i][0].Draw(row[0])
	}
	return report.SaveSVG(path, svg)
}

// bars returns a chart of rows that have the same direction.
func (all figures) bars(rows []readmeRow) (*plot.Plot, error) {
	const barWidth = 0.35 * vg.Centimeter
	slices.Reverse(rows) // the first bar is at the bottom
	p := plot.New()
	p.X.Label.Text = "relative to hashicorp/raft; lower is better"
	if rows[0].higherIsBetter {
		p.X.Label.Text = "relative to hashicorp/raft; higher is better"
	}
	p.Legend.Top = true
	var titles []string
	for _, r := range rows {
		titles = append(titles, r.title)
	}
	for i, series := range []struct{ prefix, title string }{{"", "plaintext"}, {"tls_", "TLS"}} {
		var values plotter.Values
		for _, r := range rows {
			values = append(values, all[series.prefix+r.name])
		}
		bars, err := plotter.NewBarChart(values, barWidth)
		if err != nil {
			return nil, err
		}
		bars.Horizontal = true
		bars.Color = plotutil.Color(2 - i)
		bars.LineStyle.Width = 0
		bars.Offset = barWidth/2 - vg.Length(i)*barWidth
		p.Add(bars)
		p.Legend.Add(series.title, bars)
	}
	raft, err := plotter.NewLine(plotter.XYs{{X: 1, Y: -0.5}, {X: 1, Y: float64(len(rows)) - 0.5}})
	if err != nil {
		return nil, err
	}
	raft.Dashes = plotutil.Dashes(1)
	p.Add(raft)
	p.Legend.Add("hashicorp/raft", raft)
	p.NominalY(titles...)
	p.X.Max *= 1.3 // leaves room for the legend
	return p, nil
}

package workload

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math"
	"os"
	"path/filepath"
	"strings"
	"time"

	"gonum.org/v1/plot/plotter"

	"github.com/understudy-rpc/understudy/bench/report"
)

// ycsbData holds the measured points, so that the panels can be measured in separate runs.
const ycsbData = "ycsb.json"

// ycsbLimits are the values of p99 at which the systems' throughputs are compared.
var ycsbLimits = []time.Duration{10 * time.Millisecond, 50 * time.Millisecond}

// ycsbResults holds the panels by name.
type ycsbResults map[string]ycsbPanel

type ycsbPanel struct {
	Conditions string                 `json:"conditions"`
	Curves     map[string][]ycsbPoint `json:"curves"` // by system, in order of increasing load
}

type ycsbPoint struct {
	Offered int           `json:"offered"` // operations per second
	P50     time.Duration `json:"p50"`
	P99     time.Duration `json:"p99"`
}

func readYCSB(dir string) (ycsbResults, error) {
	r := ycsbResults{}
	b, err := os.ReadFile(filepath.Join(dir, report.PlotsDir, ycsbData))
	if errors.Is(err, fs.ErrNotExist) {
		return r, nil
	}
	if err != nil {
		return nil, err
	}
	return r, json.Unmarshal(b, &r)
}

// throughputAt returns the highest offered load with a p99 within limit, or 0 if there is none. It
// interpolates towards the next load, on the logarithmic scale of the plot.
func throughputAt(points []ycsbPoint, limit time.Duration) (rate float64) {
	for i, p := range points {
		if p.P99 > limit {
			continue
		}
		rate = float64(p.Offered)
		if i+1 < len(points) && points[i+1].P99 > limit {
			next := points[i+1]
			part := math.Log(float64(limit)/float64(p.P99)) / math.Log(float64(next.P99)/float64(p.P99))
			rate += part * float64(next.Offered-p.Offered)
		}
	}
	return rate
}

// each calls f for the measured panels, in the order of the plot.
func (r ycsbResults) each(f func(name, title string, p ycsbPanel)) {
	for _, storage := range ycsbStorages {
		for _, w := range ycsbWorkloads {
			if p, ok := r[panelName(w, storage)]; ok {
				f(panelName(w, storage), fmt.Sprintf("YCSB %s (%.0f %% reads), %s", strings.ToUpper(w.name),
					100*w.reads, map[string]string{"memory": "in memory", "fsync": "with fsync"}[storage]), p)
			}
		}
	}
}

// writeRatios prints the ratios of throughput at equal p99. It omits those for which one of the two
// systems never met the limit.
func (r ycsbResults) writeRatios(out io.Writer) {
	r.each(func(name, _ string, p ycsbPanel) {
		for _, limit := range ycsbLimits {
			for _, pair := range [][2]string{{"default", "hashicorp"}, {"rpc", "hashicorp"}, {"default", "rpc"}} {
				a := throughputAt(p.Curves[pair[0]], limit)
				b := throughputAt(p.Curves[pair[1]], limit)
				if a > 0 && b > 0 {
					fmt.Fprintf(out, "ycsb_%s_%s_x_%s_%v=%.2f\n", name, pair[0], pair[1], limit, a/b)
				}
			}
		}
	})
}

// write saves the points, the plot and the section of the results file.
func (r ycsbResults) write(dir string) error {
	var charts []report.Chart
	var b strings.Builder
	b.WriteString("## YCSB\n\n`make bench NAME=ycsb`. See the [method](README.md#ycsb).\n\n")
	report.WriteImage(&b, "p99 latency by offered load", "ycsb.svg")
	r.each(func(_, title string, p ycsbPanel) {
		charts = append(charts, p.chart(title))
		fmt.Fprintf(&b, "### %s\n\n%s\n\n", title, p.Conditions)
		report.WriteTable(&b, p.table())
	})
	if err := report.WriteGrid(filepath.Join(dir, report.PlotsDir, "ycsb.svg"), len(ycsbWorkloads),
		charts); err != nil {
		return err
	}
	data, err := json.MarshalIndent(r, "", "\t")
	if err != nil {
		return err
	}
	return errors.Join(os.WriteFile(filepath.Join(dir, report.PlotsDir, ycsbData), append(data, '\n'), 0o644),
		report.WriteSection(dir, "ycsb", b.String()))
}

func (p ycsbPanel) chart(title string) report.Chart {
	c := report.Chart{Title: title, X: "offered load, thousand operations/s", Y: "p99 latency, ms", LogY: true}
	for _, curve := range ycsbCurves {
		l := report.Line{Name: curve.title}
		for _, point := range p.Curves[curve.name] {
			l.Points = append(l.Points, plotter.XY{X: float64(point.Offered) / 1000, Y: 1000 * point.P99.Seconds()})
		}
		c.Lines = append(c.Lines, l)
	}
	return c
}

// table returns each system's throughput at the limits, and its latency at the lowest load.
func (p ycsbPanel) table() [][]string {
	rows := [][]string{{"system"}}
	for _, limit := range ycsbLimits {
		rows[0] = append(rows[0], fmt.Sprintf("operations/s at p99 ≤ %v", limit))
	}
	rows[0] = append(rows[0], "p50 at its lowest load, ms")
	for _, curve := range ycsbCurves {
		row := []string{curve.title}
		points := p.Curves[curve.name]
		if len(points) == 0 { // the panel was saved before the system was added or renamed
			continue
		}
		for _, limit := range ycsbLimits {
			cell := "-"
			if rate := throughputAt(points, limit); rate > 0 {
				cell = fmt.Sprintf("%.0f", math.Round(rate/100)*100)
			}
			row = append(row, cell)
		}
		rows = append(rows, append(row, fmt.Sprintf("%.1f", 1000*points[0].P50.Seconds())))
	}
	return rows
}

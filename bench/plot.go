package main

import (
	"errors"
	"fmt"
	"image/color"
	"math"
	"os"
	"path/filepath"
	"slices"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/plotutil"
	"gonum.org/v1/plot/vg"
	"gonum.org/v1/plot/vg/draw"
	"gonum.org/v1/plot/vg/vgsvg"
)

// chart is a line chart.
type chart struct {
	title, x, y string
	logX, logY  bool
	steps       bool // draw step functions without point markers
	lines       []line
}

// line is a named data series.
type line struct {
	name   string
	points plotter.XYs
}

const (
	chartWidth  = 24 * vg.Centimeter
	chartHeight = 12 * vg.Centimeter
	legendWidth = 6 * vg.Centimeter
	chartMargin = vg.Centimeter / 2
)

// write saves the chart as an SVG file at dir/plots/name.
func (c chart) write(dir, name string) error {
	return c.writeFile(filepath.Join(dir, plotsDir, name))
}

// writeFile saves the chart as an SVG file at path.
func (c chart) writeFile(path string) error {
	canvas := vgsvg.New(chartWidth, chartHeight)
	if err := c.draw(draw.New(canvas)); err != nil {
		return err
	}
	return saveSVG(path, canvas)
}

// writeGrid saves charts that have the same lines as one SVG file, with a common legend on top.
func writeGrid(path string, columns int, charts []chart) error {
	const rowHeight, legendHeight = 8 * vg.Centimeter, vg.Centimeter
	rows := (len(charts) + columns - 1) / columns
	height := vg.Length(rows)*rowHeight + legendHeight
	svg := vgsvg.New(chartWidth, height)
	canvas := draw.New(svg)
	canvas.SetColor(color.White)
	canvas.Fill(canvas.Rectangle.Path())
	tiles := draw.Tiles{Rows: rows, Cols: columns, PadTop: legendHeight, PadX: chartMargin, PadY: chartMargin,
		PadLeft: chartMargin / 2, PadRight: chartMargin, PadBottom: chartMargin / 2}
	for i, c := range charts {
		p, err := c.plot()
		if err != nil {
			return err
		}
		p.X.Min = 0
		p.Legend = plot.NewLegend()
		p.Draw(tiles.At(canvas, i%columns, i/columns))
	}
	entries := draw.Tiles{Rows: 1, Cols: len(charts[0].lines), PadLeft: 3 * chartMargin, PadTop: chartMargin / 2}
	for i, l := range charts[0].lines {
		p := plot.New()
		p.Legend.Top = true
		p.Legend.Left = true
		if err := charts[0].add(p, i, l); err != nil {
			return err
		}
		p.Legend.Draw(entries.At(canvas, i, 0))
	}
	return saveSVG(path, svg)
}

func saveSVG(path string, canvas *vgsvg.Canvas) error {
	if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
		return err
	}
	f, err := os.Create(path)
	if err != nil {
		return err
	}
	_, err = canvas.WriteTo(f)
	return errors.Join(err, f.Close())
}

// draw renders the chart with the legend beside the plot, where it cannot cover data.
func (c chart) draw(canvas draw.Canvas) error {
	p, err := c.plot()
	if err != nil {
		return err
	}
	canvas.SetColor(color.White) // give the legend an opaque background too
	canvas.Fill(canvas.Rectangle.Path())
	legend := p.Legend
	p.Legend = plot.NewLegend()
	p.Draw(draw.Crop(canvas, 0, -legendWidth, 0, 0))
	legend.Draw(draw.Crop(canvas, chartWidth-legendWidth+chartMargin, 0, 0, -2*chartMargin))
	return nil
}

func (c chart) plot() (*plot.Plot, error) {
	p := plot.New()
	p.Title.Text, p.X.Label.Text, p.Y.Label.Text = c.title, c.x, c.y
	p.BackgroundColor = color.White
	p.Legend.Top = true
	p.Legend.Left = true
	if c.logX {
		p.X.Scale = plot.LogScale{}
		p.X.Tick.Marker = plot.TickerFunc(logTicks)
	}
	if c.logY {
		p.Y.Scale = plot.LogScale{}
		p.Y.Tick.Marker = plot.TickerFunc(logTicks)
	}
	p.Add(plotter.NewGrid())
	for i, l := range c.lines {
		if err := c.add(p, i, l); err != nil {
			return nil, err
		}
	}
	if c.logX {
		p.X.Min, p.X.Max = logRange(p.X.Min, p.X.Max)
	}
	if c.logY {
		p.Y.Min, p.Y.Max = logRange(p.Y.Min, p.Y.Max)
	}
	return p, nil
}

// add adds a line, dropping points that a logarithmic axis cannot show.
func (c chart) add(p *plot.Plot, i int, l line) error {
	l.points = slices.DeleteFunc(slices.Clone(l.points), func(p plotter.XY) bool {
		return c.logX && p.X <= 0 || c.logY && p.Y <= 0
	})
	if len(l.points) == 0 { // nothing to draw
		return nil
	}
	drawn, points, err := plotter.NewLinePoints(l.points)
	if err != nil {
		return err
	}
	drawn.Color, points.Color = plotutil.Color(i), plotutil.Color(i)
	drawn.Dashes = plotutil.Dashes(i / 7)
	points.Shape = plotutil.Shape(i)
	if c.steps {
		drawn.StepStyle = plotter.PostStep
		p.Add(drawn)
		p.Legend.Add(l.name, drawn)
		return nil
	}
	p.Add(drawn, points)
	p.Legend.Add(l.name, drawn, points)
	return nil
}

// logRange widens an empty or single-value range, which would make a logarithmic axis panic.
func logRange(lo, hi float64) (float64, float64) {
	switch {
	case lo > hi || lo <= 0: // an empty plot has the range +Inf to -Inf
		return 1, 10
	case lo == hi:
		return lo / 2, hi * 2
	}
	return lo, hi
}

// logTicks returns labeled ticks at 1, 2 and 5 times each power of ten.
func logTicks(lo, hi float64) (ticks []plot.Tick) {
	for decade := math.Pow(10, math.Floor(math.Log10(lo))); decade <= hi; decade *= 10 {
		for _, n := range []float64{1, 2, 5} {
			if v := n * decade; v >= lo && v <= hi {
				ticks = append(ticks, plot.Tick{Value: v, Label: fmt.Sprintf("%.4g", v)})
			}
		}
	}
	return ticks
}

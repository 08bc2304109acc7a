package report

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

// Chart is a line chart.
type Chart struct {
	Title, X, Y string
	LogX, LogY  bool
	FromZero    bool      // start the linear Y axis at 0
	Steps       bool      // draw step functions without point markers
	XTicks      []float64 // optional: the values to label
	Lines       []Line
}

// Line is a named data series.
type Line struct {
	Name   string
	Points plotter.XYs
	Errors plotter.YErrors // optional: the distances below and above each point, on linear Y axes
}

const (
	chartWidth  = 24 * vg.Centimeter
	chartHeight = 12 * vg.Centimeter
	legendWidth = 6 * vg.Centimeter
	chartMargin = vg.Centimeter / 2
)

// Write saves the chart as an SVG file at dir/plots/name.
func (c Chart) Write(dir, name string) error {
	return c.WriteFile(filepath.Join(dir, PlotsDir, name))
}

// WriteFile saves the chart as an SVG file at path.
func (c Chart) WriteFile(path string) error {
	canvas := vgsvg.New(chartWidth, chartHeight)
	if err := c.draw(draw.New(canvas)); err != nil {
		return err
	}
	return saveSVG(path, canvas)
}

// WriteGrid saves charts that have the same lines as one SVG file, with a common legend on top.
func WriteGrid(path string, columns int, charts []Chart) error {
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
		if !c.LogX {
			p.X.Min = 0
		}
		p.Legend = plot.NewLegend()
		p.Draw(tiles.At(canvas, i%columns, i/columns))
	}
	entries := draw.Tiles{Rows: 1, Cols: len(charts[0].Lines), PadLeft: 3 * chartMargin, PadTop: chartMargin / 2}
	for i, l := range charts[0].Lines {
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

// saveSVG writes canvas to path, and creates its directory.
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
func (c Chart) draw(canvas draw.Canvas) error {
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

func (c Chart) plot() (*plot.Plot, error) {
	p := plot.New()
	p.Title.Text, p.X.Label.Text, p.Y.Label.Text = c.Title, c.X, c.Y
	p.BackgroundColor = color.White
	p.Legend.Top = true
	p.Legend.Left = true
	if c.LogX {
		p.X.Scale = plot.LogScale{}
		p.X.Tick.Marker = plot.TickerFunc(logTicks)
	}
	if c.LogY {
		p.Y.Scale = plot.LogScale{}
		p.Y.Tick.Marker = plot.TickerFunc(logTicks)
	}
	if len(c.XTicks) > 0 {
		var ticks plot.ConstantTicks
		for _, v := range c.XTicks {
			ticks = append(ticks, plot.Tick{Value: v, Label: fmt.Sprint(v)})
		}
		p.X.Tick.Marker = ticks
	}
	p.Add(plotter.NewGrid())
	for i, l := range c.Lines {
		if err := c.add(p, i, l); err != nil {
			return nil, err
		}
	}
	if c.LogX {
		p.X.Min, p.X.Max = logRange(p.X.Min, p.X.Max)
	}
	if c.LogY {
		p.Y.Min, p.Y.Max = logRange(p.Y.Min, p.Y.Max)
	}
	if c.FromZero {
		p.Y.Min = 0
	}
	return p, nil
}

// add adds a line, dropping points that a logarithmic axis cannot show.
func (c Chart) add(p *plot.Plot, i int, l Line) error {
	l.Points = slices.DeleteFunc(slices.Clone(l.Points), func(p plotter.XY) bool {
		return c.LogX && p.X <= 0 || c.LogY && p.Y <= 0
	})
	if len(l.Points) == 0 { // nothing to draw
		return nil
	}
	drawn, points, err := plotter.NewLinePoints(l.Points)
	if err != nil {
		return err
	}
	drawn.Color, points.Color = plotutil.Color(i), plotutil.Color(i)
	drawn.Dashes = plotutil.Dashes(i / 7)
	points.Shape = plotutil.Shape(i)
	if c.Steps {
		drawn.StepStyle = plotter.PostStep
		p.Add(drawn)
		p.Legend.Add(l.Name, drawn)
		return nil
	}
	if len(l.Errors) == len(l.Points) {
		bars, err := plotter.NewYErrorBars(struct {
			plotter.XYs
			plotter.YErrors
		}{l.Points, l.Errors})
		if err != nil {
			return err
		}
		bars.Color = drawn.Color
		p.Add(bars)
	}
	p.Add(drawn, points)
	p.Legend.Add(l.Name, drawn, points)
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

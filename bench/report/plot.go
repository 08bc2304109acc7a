package report

import (
	"errors"
	"image/color"
	"os"

	"gonum.org/v1/plot"
	"gonum.org/v1/plot/plotter"
	"gonum.org/v1/plot/plotutil"
	"gonum.org/v1/plot/vg"
	"gonum.org/v1/plot/vg/draw"
	"gonum.org/v1/plot/vg/vgsvg"
)

// Chart is a chart of step functions.
type Chart struct {
	Title, X, Y string
	Lines       []Line
}

// Line is a named data series.
type Line struct {
	Name   string
	Points plotter.XYs
}

const (
	chartWidth  = 24 * vg.Centimeter
	chartHeight = 12 * vg.Centimeter
	legendWidth = 6 * vg.Centimeter
	chartMargin = vg.Centimeter / 2
)

// WriteFile saves the chart as an SVG file at path.
func (c Chart) WriteFile(path string) error {
	canvas := vgsvg.New(chartWidth, chartHeight)
	if err := c.draw(draw.New(canvas)); err != nil {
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
	p := plot.New()
	p.Title.Text, p.X.Label.Text, p.Y.Label.Text = c.Title, c.X, c.Y
	p.BackgroundColor = color.White
	p.Add(plotter.NewGrid())

	legend := plot.NewLegend()
	legend.Top = true
	legend.Left = true
	for i, l := range c.Lines {
		if len(l.Points) == 0 { // nothing to draw
			continue
		}
		line, err := plotter.NewLine(l.Points)
		if err != nil {
			return err
		}
		line.Color = plotutil.Color(i)
		line.StepStyle = plotter.PostStep
		p.Add(line)
		legend.Add(l.Name, line)
	}

	canvas.SetColor(color.White) // give the legend an opaque background too
	canvas.Fill(canvas.Rectangle.Path())
	p.Draw(draw.Crop(canvas, 0, -legendWidth, 0, 0))
	legend.Draw(draw.Crop(canvas, chartWidth-legendWidth+chartMargin, 0, 0, -2*chartMargin))
	return nil
}
